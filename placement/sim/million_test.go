package sim

import (
	"encoding/binary"
	"runtime"
	"runtime/debug"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// bigCluster is a driver with very many ranges, whose nodes exist only as reports.
type bigCluster struct {
	t        testing.TB
	d        *placement.Driver
	now      time.Duration
	nodes    []*metapb.NodeReport // heartbeats, by node ID
	spread   int                  // number of nodes that hold ranges
	ranges   int
	silent   ids.NodeID // does not report
	specs    []NodeSpec // specs of the first nodes
	replicas func(i int) [3]uint64
}

const bigClusterNodes = 1000

// replicasOf returns the nodes of range i, leader first. The layout is balanced, and each node
// shares ranges with many others.
func (c *bigCluster) replicasOf(i int) [3]uint64 {
	n, round := c.spread, i/c.spread
	at := i % n
	return [3]uint64{
		uint64(at + 1),
		uint64((at+1+round%331)%n + 1),
		uint64((at+400+round%541)%n + 1),
	}
}

func (c *bigCluster) fact(i int, generation uint64) *metapb.RangeFact {
	key := func(i int) []byte {
		switch i {
		case 0:
			return []byte{kv.UserPrefix}
		case c.ranges:
			return []byte{kv.EndPrefix}
		}
		return binary.BigEndian.AppendUint32([]byte{kv.UserPrefix}, uint32(i))
	}
	replicas := c.replicas(i)
	d := &metapb.RangeDescriptor{RangeId: uint64(i + 2), Start: key(i), End: key(i + 1),
		Generation: generation, NextReplicaId: 4}
	for j, n := range replicas {
		d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: n, ReplicaId: uint64(j + 1)})
	}
	return &metapb.RangeFact{Descriptor_: d, LeaderNode: replicas[0], Term: 6,
		Stats:              &metapb.RangeStats{Keys: 1000, ValueBytes: 32 * mib},
		CpuMicrosPerSecond: 400, WritesPerSecond: 10, ReadsPerSecond: 20}
}

func newBigCluster(t testing.TB, nodes, ranges int, specs ...NodeSpec) *bigCluster {
	c := &bigCluster{t: t, spread: nodes, ranges: ranges, specs: specs}
	c.replicas = c.replicasOf
	system := &systemKV{rows: make(map[string]meta.KeyValue), unavailable: func() bool { return false }}
	c.d = placement.NewDriver(placement.Config{Self: 1, ClusterID: clusterID, KV: system,
		DeadAfter: time.Minute})
	c.d.SetActive(true, 0)
	for range nodes {
		c.join()
	}
	return c
}

func (c *bigCluster) join() *metapb.NodeReport {
	spec := NodeSpec{}
	if len(c.nodes) < len(c.specs) {
		spec = c.specs[len(c.nodes)]
	}
	n := newNode(ids.NodeID(len(c.nodes)+1), spec.withDefaults(), 0)
	desc := n.describe()
	if n.id > 1 {
		joining := n.describe()
		joining.NodeId = 0
		c.d.Join(&adminpb.JoinRequest{Node: joining}, func(_ *adminpb.JoinReply, err error) {
			if err != nil {
				c.t.Fatal(err)
			}
		})
	}
	r := &metapb.NodeReport{Node: desc, DiskBytes: uint64(n.spec.Disk),
		DiskFreeBytes: uint64(n.spec.Disk / 2), UptimeSeconds: 3600}
	c.nodes = append(c.nodes, r)
	return r
}

// fullReports sends a full report from every node.
func (c *bigCluster) fullReports() {
	for at, r := range c.nodes {
		full := &metapb.NodeReport{Node: r.Node, Full: true, DiskBytes: r.DiskBytes,
			DiskFreeBytes: r.DiskFreeBytes, UptimeSeconds: r.UptimeSeconds}
		if at == 0 {
			full.Facts = append(full.Facts, c.systemFact())
		}
		for i := at; at < c.spread && i < c.ranges; i += c.spread {
			full.Facts = append(full.Facts, c.fact(i, 1))
		}
		r.Leaders = uint32(len(full.Facts))
		full.Leaders = r.Leaders
		c.d.Report(c.now, full)
	}
}

func (c *bigCluster) systemFact() *metapb.RangeFact {
	return &metapb.RangeFact{Term: 6, LeaderNode: 1, Stats: &metapb.RangeStats{},
		Descriptor_: &metapb.RangeDescriptor{RangeId: 1, Start: systemStart(),
			End: []byte{kv.UserPrefix}, Generation: 1, NextReplicaId: 4,
			Replicas: []*metapb.Replica{{NodeId: 1, ReplicaId: 1}, {NodeId: 2, ReplicaId: 2},
				{NodeId: 3, ReplicaId: 3}}}}
}

// second simulates one second, with one report per node and four steps. It returns the longest
// step.
func (c *bigCluster) second() (longest time.Duration) {
	for range 4 {
		c.now += driverEvery
		if c.now%time.Second == 0 {
			for _, r := range c.nodes {
				if r.Node.NodeId != uint64(c.silent) {
					r.UptimeSeconds = (time.Hour + c.now).Seconds()
					c.d.Report(c.now, r)
				}
			}
		}
		longest = max(longest, c.stepped())
	}
	return longest
}

func (c *bigCluster) stepped() time.Duration {
	begin := threadTime()
	c.d.Step(c.now)
	return threadTime() - begin
}

// atRest steps the driver until its initial sweep is done.
func (c *bigCluster) atRest() {
	for range 30 {
		c.second()
	}
	for range c.ranges / 1000 {
		c.d.Step(c.now)
	}
	if s := c.d.Status(c.now); s.GetOperators() != 0 || s.GetCollecting() ||
		s.GetRanges() != uint64(c.ranges+1) {
		c.t.Fatalf("not idle: %v", s)
	}
}

// quiet returns the duration of an idle step: the best mean over several rounds, to filter out
// noise.
func (c *bigCluster) quiet() time.Duration {
	const rounds, steps = 20, 100
	best := time.Hour
	for range rounds {
		begin := threadTime()
		for range steps {
			c.d.Step(c.now)
		}
		best = min(best, (threadTime()-begin)/steps)
	}
	return best
}

// changed reports changes to count ranges, then steps the driver.
func (c *bigCluster) changed(count int, generation uint64) (notified, step time.Duration) {
	for i := range count {
		at := i * 7919 % c.ranges
		n := c.nodes[at%c.spread]
		r := &metapb.NodeReport{Node: n.Node, Leaders: n.Leaders, DiskBytes: n.DiskBytes,
			DiskFreeBytes: n.DiskFreeBytes, UptimeSeconds: n.UptimeSeconds,
			Facts: []*metapb.RangeFact{c.fact(at, generation)}}
		begin := threadTime()
		c.d.Report(c.now, r)
		notified += threadTime() - begin
	}
	c.now += driverEvery
	return notified, c.stepped()
}

func heapInUse() uint64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}

// 1,000 nodes and a million ranges fit in memory, and the cost of a pass depends on the number of
// changes. CPU times are logged, not asserted. Without -placement.long it runs at one tenth
// of the size.
func TestAMillionRanges(t *testing.T) {
	ranges := 100_000
	if *long {
		ranges = 1_000_000
	}
	runtime.LockOSThread() // for threadTime
	defer runtime.UnlockOSThread()
	defer debug.SetGCPercent(debug.SetGCPercent(50))
	small := newBigCluster(t, bigClusterNodes, ranges/100)
	small.fullReports()
	small.atRest()
	quietSmall := small.quiet()

	before := heapInUse()
	c := newBigCluster(t, bigClusterNodes, ranges)
	begin := threadTime()
	c.fullReports()
	t.Logf("full reports from %d nodes, built and processed: %.1f s", bigClusterNodes,
		(threadTime() - begin).Seconds())
	t.Logf("directory memory: %d bytes per range", (heapInUse()-before)/uint64(c.ranges))
	c.atRest()

	quiet := c.quiet()
	t.Logf("a pass when nothing changed: %v at %d ranges, %v at 1%% of that", quiet, ranges, quietSmall)
	notified, step := c.changed(1000, 2)
	t.Logf("1,000 changed ranges: reports %.2f ms, pass %.2f ms", ms(notified), ms(step))

	full := c.join()
	full.Full = true
	c.d.Report(c.now, full)
	full.Full = false
	first := c.stepped()
	longest := time.Duration(0)
	for range 20 {
		longest = max(longest, c.second())
	}
	t.Logf("a node was added: first pass %.2f ms, longest of 20 s %.2f ms, %d operators", ms(first),
		ms(longest), c.d.Status(c.now).GetOperators())

	c.silent = 500
	silent, dead := time.Duration(0), time.Duration(0)
	for range 30 {
		silent = max(silent, c.second())
	}
	for range 40 {
		dead = max(dead, c.second())
	}
	t.Logf("node suspect: longest pass %.2f ms; node dead: longest pass %.2f ms, %d operators",
		ms(silent), ms(dead), c.d.Status(c.now).GetOperators())
	if limit := 20*quietSmall + 20*time.Microsecond; quiet > limit {
		t.Errorf("an idle pass takes %v at %d ranges and %v at 1%% of that", quiet, ranges, quietSmall)
	}
}

func ms(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

// BenchmarkPass measures a pass over 100,000 ranges.
func BenchmarkPass(b *testing.B) {
	c := newBigCluster(b, bigClusterNodes, 100_000)
	c.fullReports()
	c.atRest()
	b.Run("quiet", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			c.d.Step(c.now)
		}
	})
	b.Run("lookup", func(b *testing.B) {
		r := &adminpb.LookupRequest{End: []byte{kv.EndPrefix}, Limit: 64} // as a client sends it
		for i := 0; b.Loop(); i++ {
			r.Start = binary.BigEndian.AppendUint32([]byte{kv.UserPrefix}, uint32(i*7919%c.ranges))
			c.d.Lookup(r)
		}
	})
	generation := uint64(1)
	b.Run("thousand-changes", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			generation++
			c.changed(1000, generation)
		}
	})
}
