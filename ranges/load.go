package ranges

import (
	"cmp"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/splitkey"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// A leader measures its range's load: operations, bytes and CPU time. Requests only increment
// counters. Once a second, maintenance folds the counters of the tracked ranges into averages that
// decay over loadDecay.
//
// A range is tracked from its first request after being idle, or from the start of a leadership,
// until its load has decayed to zero. An idle range therefore costs only the memory for its
// counters.
//
// Only one in measureEvery units of work is timed, and the result is scaled up, because reading the
// CPU clock is a system call. Counters select the unit, so that no workload pattern can align with
// the sampling. Waiting for the disk, a lock or a core does not count: it shows that the node is
// slow, not that the range is expensive, and a split would not shorten it. Single measurements are
// capped at maxMeasured, since longer ones are mostly work for the garbage collector or the kernel.
// Work shared between ranges (Raft, the log, engine commits, the network) is not included.

// CPUClock measures the CPU time of the calling goroutine. It must be safe for concurrent use.
type CPUClock interface {
	// StartCPU begins a measurement, which the same goroutine must end with StopCPU. Measurements
	// may nest.
	StartCPU() time.Duration
	// StopCPU returns the CPU time used since StartCPU returned began.
	StopCPU(began time.Duration) time.Duration
}

const (
	// loadDecay is the time constant of the load averages: a load decays to about a third in this
	// time.
	loadDecay = 10 * time.Second
	// minSample is the shortest interval over which a rate is computed.
	minSample = 500 * time.Millisecond
	// loadGrace is how long the load is kept for a range that this node does not lead. The right
	// half of a split must first elect a leader, and lost leadership may return.
	loadGrace = loadDecay

	// A node that tracks manyTracked ranges samples each only after coldOperations, coldBytes or
	// coldInterval. The rate of a few requests is mostly noise, which would be reported.
	manyTracked               = 256
	coldOperations, coldBytes = 64, 256 << 10
	coldInterval              = 8 * time.Second

	measureBits  = 5
	measureEvery = 1 << measureBits
	maxMeasured  = 2 * time.Millisecond
	unmeasured   = time.Duration(math.MinInt64)
)

// meter counts the requests that a replica serves. All fields but turn are safe for concurrent use.
type meter struct {
	reads, writes traffic
	busy          atomic.Int64               // nanoseconds
	current       atomic.Pointer[loadSample] // nil while the range is idle
	reported      atomic.Pointer[lastReport] // nil until the first report
	served        servedMark
	// counts startTimer calls; Raft worker only
	turn uint64
}

// traffic counts operations and bytes in one word, so that a request costs one atomic
// addition: bytes in the lower bits, operations in the upper ones. Both wrap around;
// differences are correct up to 2^40 bytes (1 TiB) and 2^24 operations.
type traffic struct{ word atomic.Uint64 }

const trafficBits = 40

// add increments the counters and returns the new packed value, which no concurrent caller also
// receives.
func (t *traffic) add(operations, bytes int) uint64 {
	return t.word.Add(uint64(operations)<<trafficBits + uint64(bytes))
}

func trafficBetween(from, to uint64) (operations, bytes float64) {
	d := to - from
	return float64(d >> trafficBits), float64(d & (1<<trafficBits - 1))
}

// rates holds per-second load figures. cpu is in microseconds.
type rates struct{ reads, writes, readBytes, writeBytes, cpu float64 }

func (a rates) operations() float64 { return a.reads + a.writes }

func (a rates) times(f float64) rates {
	return rates{a.reads * f, a.writes * f, a.readBytes * f, a.writeBytes * f, a.cpu * f}
}

func (a rates) plus(b rates) rates {
	return rates{
		a.reads + b.reads, a.writes + b.writes,
		a.readBytes + b.readBytes, a.writeBytes + b.writeBytes, a.cpu + b.cpu,
	}
}

// A load change is reported if it exceeds both 25% and these minimums. The minimums are low because
// many lightly loaded ranges can add up to a large load.
const (
	loadReportStep       = 4
	loadReportOperations = 5
	loadReportBytes      = 4 << 10
	loadReportCPU        = 1000
	// idleOperations is the rate below which tracking stops, provided that the range had no request
	// since the last maintenance step.
	idleOperations = 1
)

// differs reports whether b differs from a enough to need a new report.
func (a rates) differs(b rates) bool {
	moved := func(x, y, floor float64) bool {
		d := math.Abs(x - y)
		return d > floor && d*loadReportStep > x
	}
	return b == rates{} && a != b ||
		moved(a.reads, b.reads, loadReportOperations) ||
		moved(a.writes, b.writes, loadReportOperations) ||
		moved(a.readBytes, b.readBytes, loadReportBytes) ||
		moved(a.writeBytes, b.writeBytes, loadReportBytes) ||
		moved(a.cpu, b.cpu, loadReportCPU)
}

// loadSample is a tracked range's load as of the last maintenance step. It is immutable;
// maintenance, splits and merges replace it.
type loadSample struct {
	at            time.Duration
	reads, writes uint64 // the counters at that time
	busy          int64
	// sum is the decayed average over the observed history, and weight is the fraction of the
	// history that was observed: 1 if all of it, and 0 for a new leader, since another node
	// measured the earlier load. Without weight, a new leader would report its range as nearly idle
	// for ten seconds.
	sum    rates
	weight float64
	heat   heat
}

func (w *loadSample) load() rates {
	if w == nil || w.weight == 0 {
		return rates{}
	}
	return w.sum.times(1 / w.weight)
}

// measured reports whether the load is known.
func (w *loadSample) measured() bool { return w == nil || w.weight > 0 }

func (w *loadSample) reason() string {
	if w == nil {
		return ""
	}
	return w.heat.reason
}

// sample returns a copy of w that includes the requests counted since w was taken.
func (m *meter) sample(w *loadSample, now time.Duration) *loadSample {
	next := *w
	m.stamp(&next, now)
	seconds := (now - w.at).Seconds()
	keep := math.Exp(-seconds / loadDecay.Seconds())
	reads, readBytes := trafficBetween(w.reads, next.reads)
	writes, writeBytes := trafficBetween(w.writes, next.writes)
	busy := float64(next.busy-w.busy) / float64(time.Microsecond)
	counted := rates{reads, writes, readBytes, writeBytes, busy}
	next.sum = w.sum.times(keep).plus(counted.times((1 - keep) / seconds))
	next.weight = w.weight*keep + 1 - keep
	return &next
}

// staysCold reports whether too little has happened since w for another sample.
func (m *meter) staysCold(w *loadSample, now time.Duration) bool {
	operations, bytes := trafficBetween(w.reads+w.writes, m.reads.word.Load()+m.writes.word.Load())
	return w.measured() && now-w.at < coldInterval && w.heat.keys == nil && bytes < coldBytes &&
		max(operations, w.load().operations()) < coldOperations
}

// stamp records the current time and counters in w.
func (m *meter) stamp(w *loadSample, now time.Duration) {
	w.at = now
	w.reads, w.writes, w.busy = m.reads.word.Load(), m.writes.word.Load(), m.busy.Load()
}

// idle reports whether the range has had no requests since the previous sample and its load has
// decayed to nearly zero.
func (w *loadSample) idle(before *loadSample) bool {
	load := w.load()
	return w.reads == before.reads && w.writes == before.writes &&
		load.operations() < idleOperations && load.cpu < loadReportCPU
}

// lastReport holds enough of the last range report to detect changes. It is immutable.
type lastReport struct {
	term       ids.Term
	generation uint64
	stats      mvcc.Stats
	status     *peerStatus
	load       rates
	measured   bool // whether the load was known
	reason     string
	// RangeFact.reclaimable, which only the Raft worker can compute
	reclaimable bool
}

func (t *lastReport) size() int64 { return t.stats.KeyBytes + t.stats.ValueBytes }

// counted records a request and starts tracking the range if necessary. It returns the key sampler
// if the request's keys should be recorded. It is safe for concurrent use.
func (r *Replica) counted(t *traffic, operations, bytes int) *splitkey.Sampler {
	word := t.add(operations, bytes)
	w := r.load.current.Load()
	if w == nil {
		r.startTracking(1)
		return nil
	}
	if k := w.heat.keys; k != nil && k.Wants(word) {
		return k
	}
	return nil
}

// countRead counts a read of [start, end), or of the key start if end is empty, that returned the
// given number of bytes. It is safe for concurrent use.
func (r *Replica) countRead(start, end []byte, bytes int) {
	if k := r.counted(&r.load.reads, 1, bytes); k != nil {
		k.Record(start, end, splitkey.Cost(bytes))
	}
}

// countScan counts a scan page against the part of the span that was read.
func (rd *read) countScan(rows []kv.KeyValue, resume []byte, reverse bool) {
	bytes := 0
	for i := range rows {
		bytes += len(rows[i].Key) + len(rows[i].Value)
	}
	start, end := rd.start, rd.end
	switch {
	case resume != nil && reverse:
		start = resume
	case resume != nil:
		end = resume
	}
	rd.r.countRead(start, end, bytes)
}

// countWrite counts an evaluated write. Load splits try to keep the keys of one call together. It
// must run on the Raft worker.
func (r *Replica) countWrite(ops []op) {
	bytes := 0
	for i := range ops {
		bytes += len(ops[i].key) + len(ops[i].value)
	}
	if all := &r.table.activity.writes; all.Load() < busyWrites {
		all.Add(1) // no further, so that the workers do not contend for its cache line
	}
	k := r.counted(&r.load.writes, len(ops), bytes)
	if k == nil {
		return
	}
	keys := make([]splitkey.Write, len(ops))
	for i := range ops {
		cost := splitkey.Cost(len(ops[i].key) + len(ops[i].value))
		keys[i] = splitkey.Write{Key: ops[i].key, Cost: splitkey.WriteCost * cost}
	}
	k.RecordWrite(keys)
}

// countDeletion counts a page of a range deletion. keys must be sorted. It must run on the Raft
// worker.
func (r *Replica) countDeletion(keys []newestKey) {
	bytes := 0
	for i := range keys {
		bytes += len(keys[i].key)
	}
	k := r.counted(&r.load.writes, len(keys), bytes)
	if k != nil && len(keys) > 0 {
		k.Record(keys[0].key, keys[len(keys)-1].key, splitkey.WriteCost*float64(len(keys)))
	}
}

// isSampled reports whether the nth unit of work is timed. Multiples of the golden ratio are evenly
// distributed for any stride, so no workload pattern is missed.
func isSampled(n uint64) bool { return n*golden>>(64-measureBits) == 0 }

const golden = 0x9E3779B97F4A7C15

// startTimer starts timing a unit of work on the Raft worker; stopTimer stops it. Only a sample of
// units is timed, and only on leaders.
func (r *Replica) startTimer() time.Duration {
	r.load.turn++
	return r.startTimerAt(r.load.turn)
}

// startTimerAt starts timing the nth unit of work, if it is sampled. It is safe for concurrent use.
func (r *Replica) startTimerAt(n uint64) time.Duration {
	if !isSampled(n) || !r.state.Load().lead.isLeader {
		return unmeasured
	}
	return r.table.startCPU()
}

func (t *Table) startCPU() time.Duration {
	if t.cfg.CPU == nil {
		return unmeasured
	}
	return t.cfg.CPU.StartCPU()
}

func (r *Replica) stopTimer(began time.Duration) {
	if began != unmeasured {
		r.addSampledTime(r.table.cfg.CPU.StopCPU(began))
	}
}

// startReadTimer starts timing a read job. A job with a scan is always timed and not scaled up,
// because scans are rare, expensive and vary widely. An export is never timed.
func (r *Replica) startReadTimer(list []*read) (began time.Duration, alone bool) {
	for _, rd := range list {
		if rd.isExport() {
			return unmeasured, false
		}
		if rd.req.Verb.Keys() == kv.Span {
			return r.table.startCPU(), true
		}
	}
	return r.startTimerAt(r.load.reads.word.Load()), false
}

func (r *Replica) stopReadTimer(began time.Duration, alone bool) {
	if alone && began != unmeasured {
		r.addTime(r.table.cfg.CPU.StopCPU(began))
		return
	}
	r.stopTimer(began)
}

// startTimer starts timing the reads of a frame as one unit of work. Reads that can pause are not
// timed, because they may resume on another goroutine.
func (b *leaseReads) startTimer() time.Duration {
	if b.table.cfg.Pause != nil || len(b.list) == 0 ||
		!isSampled(b.list[0].r.load.reads.word.Load()) || b.list[0].isExport() {
		return unmeasured
	}
	return b.table.startCPU()
}

// stopTimer charges each read's range an equal share of the frame's CPU time.
func (b *leaseReads) stopTimer(began time.Duration) {
	if began == unmeasured {
		return
	}
	each := b.table.cfg.CPU.StopCPU(began) / time.Duration(len(b.list))
	for i := range b.list {
		b.list[i].r.addSampledTime(each)
	}
}

// addSampledTime adds a timed unit of work, which represents measureEvery similar units.
func (r *Replica) addSampledTime(d time.Duration) {
	r.addTime(measureEvery * min(d, maxMeasured))
}

// addTime adds CPU time to the load. It is safe for concurrent use.
func (r *Replica) addTime(d time.Duration) { r.load.busy.Add(int64(max(0, d))) }

// startTracking starts tracking the range's load. known is the initial loadSample.weight: 1 if the
// range is known to have been idle, and 0 if its earlier load is unknown because another node led
// it. It is safe for concurrent use.
func (r *Replica) startTracking(known float64) {
	w := &loadSample{weight: known}
	r.load.stamp(w, r.table.cfg.Physical.Monotonic())
	if r.load.current.CompareAndSwap(nil, w) {
		r.table.dirty.track(r)
	}
}

// track starts tracking a range whose load sample was just created.
func (d *dirtySet) track(r *Replica) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.tracked = append(d.tracked, r)
}

// sampleLoads updates the tracked ranges in ID order. A range whose load has changed is marked
// dirty, so that it sends a report.
func (t *Table) sampleLoads() {
	t.dirty.mu.Lock()
	list := t.dirty.tracked
	t.dirty.tracked = nil
	t.dirty.mu.Unlock()
	if len(list) == 0 {
		return
	}
	slices.SortFunc(list, func(a, b *Replica) int { return cmp.Compare(a.id, b.id) })
	now := t.cfg.Physical.Monotonic()
	many := len(list) >= t.cfg.piece(manyTracked)
	list = slices.DeleteFunc(list, func(r *Replica) bool { return !r.sampleLoad(now, many) })
	t.dirty.mu.Lock()
	defer t.dirty.mu.Unlock()
	t.dirty.tracked = append(list, t.dirty.tracked...)
	if len(t.dirty.tracked) == 0 {
		t.dirty.tracked = nil // free the memory after a burst, such as startup
	}
}

// sampleLoad takes a sample and reports whether the range is still tracked. A sample stored
// concurrently by a split or merge takes precedence.
func (r *Replica) sampleLoad(now time.Duration, skipCold bool) (watched bool) {
	r.notifyLoad()
	m, s := &r.load, r.state.Load()
	w := m.current.Load()
	var next *loadSample
	var split *loadSplit
	switch {
	case w == nil:
		return false
	case s.destroyed || !s.lead.isLeader && now-w.at >= loadGrace:
		// The load is not needed, so stop tracking.
	case !s.lead.isLeader || now-w.at < minSample || skipCold && m.staysCold(w, now):
		return true
	default:
		next = m.sample(w, now)
		split = r.updateHeat(next, s)
		if next.idle(w) {
			next = nil
		}
	}
	if !m.current.CompareAndSwap(w, next) {
		return true
	}
	if split != nil {
		r.beginLoadSplit(split)
	}
	if s.leads() && r.loadIsStale() {
		r.table.revisit(r.id)
	}
	return next != nil
}

// loadIsStale reports whether the load needs a new report. It returns false before the first
// report.
func (r *Replica) loadIsStale() bool {
	f, w := r.load.reported.Load(), r.load.current.Load()
	if f == nil {
		return false
	}
	return w.measured() && (!f.measured || f.load.differs(w.load())) || f.reason != w.reason()
}

// replaceSample replaces the current sample, which may be nil, with the result of change, and
// restarts its interval. If change returns nil, the sample is kept.
func (r *Replica) replaceSample(change func(w *loadSample) *loadSample) {
	now := r.table.cfg.Physical.Monotonic()
	for {
		w := r.load.current.Load()
		next := change(w)
		if next == nil {
			return
		}
		r.load.stamp(next, now)
		if r.load.current.CompareAndSwap(w, next) {
			if w == nil {
				r.table.dirty.track(r)
			}
			return
		}
	}
}

// shareLoad assigns half of the load to each half of a split, so that the placement driver can move
// the right half immediately. Measured values follow within seconds. It runs on r's Raft worker.
func (r *Replica) shareLoad(right *Replica) {
	var half *loadSample
	now := r.table.cfg.Physical.Monotonic()
	r.replaceSample(func(w *loadSample) *loadSample {
		half = nil
		if w == nil {
			return nil
		}
		half = &loadSample{
			sum: w.sum.times(0.5), weight: w.weight, heat: heat{notBefore: now + loadSplitPause},
		}
		return half
	})
	if half == nil {
		return
	}
	copied := *half
	right.replaceSample(func(*loadSample) *loadSample { return &copied })
}

// takeLoad adds the load of the right neighbor that r has absorbed. It runs on r's Raft worker.
func (r *Replica) takeLoad(right *Replica) {
	more := right.load.current.Load().load()
	if more == (rates{}) {
		return
	}
	r.replaceSample(func(w *loadSample) *loadSample {
		return &loadSample{sum: w.load().plus(more), weight: 1}
	})
}
