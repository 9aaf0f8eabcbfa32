package ranges

import (
	"fmt"
	"math"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/splitkey"
)

// second simulates a second of load: the given number of requests, then maintenance.
func (w *world) second(requests int, request func(i int)) {
	w.t.Helper()
	for i := range requests {
		request(i)
	}
	w.maintain(1)
}

// getNow performs a lease read, which must complete synchronously.
func (n *node) getNow(k string) {
	n.w.t.Helper()
	if c := n.start(&kv.Request{Verb: kv.VerbGet, Key: key(k)}); c.count != 1 {
		n.w.t.Fatalf("a lease read got %d responses", c.count)
	}
}

// reportsOf returns a range's reports, starting at the given one.
func (n *node) reportsOf(r ids.RangeID, from int) (list []*metapb.RangeFact) {
	for _, f := range n.reports[from:] {
		if f.GetDescriptor_().GetRangeId() == uint64(r) {
			list = append(list, f)
		}
	}
	return list
}

func (n *node) lastReport(r ids.RangeID) *metapb.RangeFact {
	n.w.t.Helper()
	list := n.reportsOf(r, 0)
	if len(list) == 0 {
		n.w.t.Fatalf("no report for %v", r)
	}
	return list[len(list)-1]
}

// near reports whether got differs from want by at most the given fraction.
func near(got, want, part float64) bool { return math.Abs(got-want) <= part*want }

func TestLoadDecaysAndTracksItsWeight(t *testing.T) {
	t.Parallel()
	const rate = 100
	run := func(known float64, seconds int) float64 {
		m := &meter{}
		w := &loadSample{weight: known}
		for i := range seconds {
			m.reads.add(rate, 10*rate)
			w = m.sample(w, time.Duration(i+1)*time.Second)
		}
		if !near(w.load().readBytes, 10*w.load().reads, 1e-9) || w.load().writes != 0 {
			t.Errorf("load is %+v", w.load())
		}
		return w.load().reads
	}
	if got, want := run(1, 10), rate*(1-math.Exp(-1)); !near(got, want, 1e-9) {
		t.Errorf("load ten seconds after an idle period is %.2f, want %.2f", got, want)
	}
	if got := run(0, 1); !near(got, rate, 1e-9) {
		t.Errorf("load one second after an election is %.2f, want %d", got, rate)
	}
	// At a constant request rate, the sampling interval does not affect the result.
	m, w := &meter{}, &loadSample{weight: 1}
	for i := range 40 {
		m.reads.add(rate/2, 0)
		if i%3 != 1 {
			w = m.sample(w, time.Duration(i+1)*time.Second/2)
		}
	}
	if got, want := w.load().reads, rate*(1-math.Exp(-2)); !near(got, want, 1e-9) {
		t.Errorf("with uneven samples %.2f, want %.2f", got, want)
	}
}

func TestTrafficWrapsRoundUnnoticed(t *testing.T) {
	t.Parallel()
	var c traffic
	c.word.Store(math.MaxUint64 - 5)
	before := c.word.Load()
	for range 3 {
		c.add(2, 1000)
	}
	if ops, bytes := trafficBetween(before, c.word.Load()); ops != 6 || bytes != 3000 {
		t.Errorf("%v operations, %v bytes", ops, bytes)
	}
}

// No regular pattern in the counters may cause all of the work, or none of it, to be sampled.
func TestEveryPatternOfWorkIsMeasuredInProportion(t *testing.T) {
	t.Parallel()
	for _, step := range []uint64{
		1, 2, 3, 7, 16, 17, 31, 32, 33, 64, 1 << trafficBits, 1<<trafficBits + 116,
		8<<trafficBits + 8*116, 32 << trafficBits,
	} {
		const works = 1 << 14
		count := 0
		for i := range uint64(works) {
			if isSampled(i * step) {
				count++
			}
		}
		if !near(float64(count), works/measureEvery, 0.1) {
			t.Errorf("step %#x: %d of %d were measured", step, count, works)
		}
		k := splitkey.New(2, 100*splitkey.PerSecond)
		count = 0
		for i := range uint64(works) {
			if k.Wants(i * step) {
				count++
			}
		}
		if !near(float64(count), works/100, 0.15) {
			t.Errorf("step %#x: %d of %d were recorded", step, count, works)
		}
	}
}

func TestReportsFollowLoadChanges(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	w.lease = leased
	n := w.nodes[1]
	n.put("k", "0123456789")
	w.maintain(3)
	read := func(int) { n.getNow("k") }
	for range 60 {
		w.second(200, read)
	}
	f := n.lastReport(2)
	if !near(f.GetReadsPerSecond(), 200, 0.3) || f.GetReadBytesPerSecond() < 1000 {
		t.Errorf("reported %v reads and %d bytes per second",
			f.GetReadsPerSecond(), f.GetReadBytesPerSecond())
	}
	from := len(n.reports)
	for range 20 {
		w.second(200, read)
	}
	if list := n.reportsOf(2, from); len(list) > 0 {
		t.Errorf("%d reports under constant load, the last one %v", len(list), list[len(list)-1])
	}
	if f := n.table.Reports()[1]; !near(f.GetReadsPerSecond(), 200, 0.01) {
		t.Errorf("the full report has %v reads", f.GetReadsPerSecond())
	}
	for range 5 {
		w.second(1000, read)
	}
	if f := n.lastReport(2); f.GetReadsPerSecond() < 350 {
		t.Errorf("reported load is %v five seconds after it rose", f.GetReadsPerSecond())
	}
	from = len(n.reports)
	w.maintain(120)
	list := n.reportsOf(2, from)
	if len(list) == 0 || len(list) > 30 || list[len(list)-1].GetReadsPerSecond() != 0 {
		t.Errorf("%d reports after the load ended", len(list))
	}
}

func TestWritesCountTheirKeysAndBytes(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	n := w.nodes[1]
	n.put("k", "v") // starts load tracking
	w.maintain(1)
	m := &n.table.replica(2).load
	before := m.writes.word.Load()
	n.put("abc", "0123456789") // the key also has a 1-byte prefix
	n.do(&kv.Request{Verb: kv.VerbAtomic, Identity: n.identity(), Ops: []kv.Op{
		{Key: key("a"), Value: []byte("1")}, {Key: key("b"), Value: []byte("2")},
	}})
	n.do(&kv.Request{
		Verb: kv.VerbDeleteRange, Key: key("a"), End: key("b"), Timestamp: n.clock.Peek(),
		Identity: n.identity(),
	})
	ops, bytes := trafficBetween(before, m.writes.word.Load())
	if ops != 5 || bytes != 14+6+2+4 {
		t.Errorf("%v operations, %v bytes", ops, bytes)
	}
}

// A new leader does not know the earlier load: it first reports none, and reports the true
// load after one second, not after ten.
func TestNewLeaderDoesNotReportBusyRangeAsIdle(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	w.lease = trueLease
	l := w.leader(2)
	l.put("k", "v")
	for range 15 {
		w.second(100, func(int) { l.getNow("k") })
	}
	to := l.id%3 + 1
	w.transfer(2, to)
	n := w.nodes[to]
	list := n.reportsOf(2, 0)
	first := list[len(list)-1]
	if first.GetReadsPerSecond() != 0 || first.GetTerm() == 0 {
		t.Errorf("the new leader's first report is %v", first)
	}
	from := len(n.reports)
	for range 2 {
		w.second(100, func(int) { n.getNow("k") })
	}
	list = n.reportsOf(2, from)
	if len(list) == 0 || !near(list[0].GetReadsPerSecond(), 100, 0.1) {
		t.Errorf("after two seconds the new leader reported %v", list)
	}
	// The old leader forgets its load.
	w.maintain(12)
	if old := l.table.replica(2).load.current.Load(); old != nil {
		t.Errorf("the old leader remembers %+v", old)
	}
}

// A new leader's second report includes the load, even if it is zero.
func TestNewLeaderReportsIdleRange(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	l.put("k", "v")
	w.maintain(5)
	to := w.nodes[l.id%3+1]
	w.transfer(2, to.id)
	from := len(to.reports)
	w.maintain(3)
	if list := to.reportsOf(2, from); len(list) != 1 || list[0].GetWritesPerSecond() != 0 {
		t.Errorf("the new leader reported %v", list)
	}
}

// Not parallel: it counts allocations.
func TestAnIdleRangeCostsNothing(t *testing.T) {
	w := oneNode(t, nil)
	w.lease = leased
	n := w.nodes[1]
	for i := range 20 {
		n.put(fmt.Sprintf("k%02d", i), "v")
	}
	for range 5 {
		w.second(300, func(i int) { n.getNow(fmt.Sprintf("k%02d", i%20)) })
	}
	r := n.table.replica(2)
	if r.load.current.Load() == nil {
		t.Fatal("a range under load is not sampled")
	}
	if allocs := testing.AllocsPerRun(1000, func() {
		r.countRead(r.descriptor().GetStart(), nil, 100)
		r.stopTimer(r.startTimer())
	}); allocs != 0 {
		t.Errorf("counting a read allocates %v times", allocs)
	}
	w.maintain(200)
	if r.load.current.Load() != nil || len(n.table.dirty.tracked) != 0 {
		t.Fatalf("an idle range is sampled: %+v", r.load.current.Load())
	}
	from := len(n.reports)
	if allocs := testing.AllocsPerRun(100, func() {
		w.wall += 1000
		n.table.Maintain()
	}); allocs != 0 {
		t.Errorf("maintenance of idle ranges allocates %v times", allocs)
	}
	if len(n.reports) != from {
		t.Errorf("idle ranges sent %d reports", len(n.reports)-from)
	}
}

// stepClock wraps a world's clock and advances it on each reading.
type stepClock struct {
	*world
	step, passed time.Duration
}

func (c *stepClock) Monotonic() time.Duration {
	c.passed += c.step
	return c.world.Monotonic() + c.passed
}

// fixedCPU is a CPUClock on which every unit of work takes the same time.
type fixedCPU struct {
	each    time.Duration
	running int // measurements that have not been stopped
}

func (c *fixedCPU) StartCPU() time.Duration { c.running++; return 0 }

func (c *fixedCPU) StopCPU(time.Duration) time.Duration { c.running--; return c.each }

func TestTimeIsMeasuredForReadsScansAndWrites(t *testing.T) {
	t.Parallel()
	clock := &fixedCPU{each: 100 * time.Microsecond}
	w := newWorld(t, 1, func(c *Config) { c.CPU, c.LoadSplitCPU, c.LoadSplitOps = clock, -1, -1 })
	w.bootstrap()
	w.lease = leased
	n := w.nodes[1]
	r := n.table.replica(2)
	micros := func(f func()) float64 {
		before := r.load.busy.Load()
		f()
		return float64(r.load.busy.Load()-before) / float64(time.Microsecond)
	}
	const times = 2000
	// A write has five units of work: submission on the caller's goroutine, evaluation, proposal,
	// Apply and Applied.
	if got := micros(func() {
		for i := range times {
			n.put(fmt.Sprint("k", i%50), "v")
		}
	}); !near(got, 5*100*times, 0.2) {
		t.Errorf("%d writes took %.0f µs", times, got)
	}
	if got := micros(func() {
		for range times {
			n.getNow("k7")
		}
	}); !near(got, 100*times, 0.2) {
		t.Errorf("%d reads took %.0f µs", times, got)
	}
	if got := micros(func() {
		for range 50 {
			n.do(&kv.Request{Verb: kv.VerbScan, Key: key("a"), End: key("z")})
		}
	}); !near(got, 100*50, 0.01) {
		t.Errorf("50 scans took %.0f µs", got)
	}
	frame := make([]Call, 8)
	for i := range frame {
		frame[i] = Call{&kv.Request{Verb: kv.VerbGet, Key: key("k7")}, func(*kv.Response) {}}
	}
	if got := micros(func() {
		for range times {
			n.table.SubmitBatch(frame)
		}
	}); !near(got, 100*times, 0.2) {
		t.Errorf("%d frames of reads took %.0f µs", times, got)
	}
	if clock.running != 0 {
		t.Errorf("%d measurements were not stopped", clock.running)
	}
}

func TestAbsorbedRangeBringsItsLoad(t *testing.T) {
	t.Parallel()
	w := oneNode(t, nil)
	w.lease = leased
	n := w.nodes[1]
	n.put("a", "v")
	n.put("m", "v")
	_, right := w.split(2, "m")
	w.maintain(150)
	l, r := n.table.replica(2), n.table.replica(ids.RangeID(right.GetRangeId()))
	l.takeLoad(r)
	if l.load.current.Load() != nil {
		t.Error("an idle range has nonzero load")
	}
	for range 30 {
		w.second(100, func(int) { n.getNow("m") })
	}
	want := r.load.current.Load().load().reads
	l.takeLoad(r)
	if got := l.load.current.Load().load().reads; !near(got, want, 1e-9) {
		t.Errorf("the left half has %v reads a second, the right one had %v", got, want)
	}
	w.maintain(1)
	if f := n.lastReport(2); !near(f.GetReadsPerSecond(), want, 0.15) {
		t.Errorf("reported load is %v", f.GetReadsPerSecond())
	}
}

// BenchmarkLoadOfARead measures what load statistics add to a lease read: the counter update, and
// two readings of a real clock for one in measureEvery gets.
func BenchmarkLoadOfARead(b *testing.B) {
	w := oneNode(b, func(c *Config) { c.CPU = osclock.New() })
	w.lease = leased
	n := w.nodes[1]
	n.put("k", "v")
	r := n.table.replica(2)
	frame := &leaseReads{table: n.table, list: make([]read, 1)}
	frame.list[0].r = r
	k := key("k")
	b.ReportAllocs()
	cpu := cpuTime(b)
	for b.Loop() {
		began := frame.startTimer()
		r.countRead(k, nil, 100)
		frame.stopTimer(began)
	}
	b.ReportMetric(float64(cpuTime(b)-cpu)/float64(b.N), "cpu-ns/op")
}

// Only a sample of the reads is timed, and each stands for the others.
func TestKeyspaceQueriesAreChargedOnce(t *testing.T) {
	t.Parallel()
	const queries, each = 640, time.Microsecond
	s := newSpace(t, func(c *Config) { c.CPU = &fixedCPU{each: each} })
	s.lease = leased
	must(t, s.run(put("k", "v"), &pb.PutResponse{}))
	l := s.leader(s.id)
	load := &l.table.replica(s.id).load
	before := load.busy.Load()
	for range queries {
		q := s.query(&pb.RangeRequest{Key: []byte("k")})
		q.Limit = 1
		l.do(q)
	}
	if got := time.Duration(load.busy.Load() - before); got < queries*each/2 || got > 2*queries*each {
		t.Errorf("%d queries of %v were charged %v", queries, each, got)
	}
}
