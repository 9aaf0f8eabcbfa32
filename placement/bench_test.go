package placement

import (
	"encoding/binary"
	"runtime"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	benchRanges = 100_000
	benchNodes  = 100
)

func benchReport(nodes, i, generation, term uint64) *metapb.RangeFact {
	key := func(n uint64) []byte { return binary.BigEndian.AppendUint64([]byte{0x20}, n) }
	f := &metapb.RangeFact{Term: term, Descriptor_: &metapb.RangeDescriptor{
		RangeId: i + 2, Start: key(i), End: key(i + 1), Generation: generation}}
	for j := range uint64(3) {
		f.Descriptor_.Replicas = append(f.Descriptor_.Replicas, voter(1+(i+j)%nodes, j+1))
	}
	f.LeaderNode = 1 + i%nodes
	return f
}

// benchDriver returns an idle driver and the heartbeats that keep its nodes live.
func benchDriver(b *testing.B, nodes, ranges uint64) (*Driver, []*metapb.NodeReport) {
	kv := newMemKV()
	d := NewDriver(Config{Self: 1, ClusterID: 7, KV: kv})
	d.SetActive(true, 0)
	var reports []*metapb.NodeReport
	for n := range nodes {
		desc := &metapb.NodeDescriptor{NodeId: n + 1, StoreId: n + 1, NewestVersion: newest}
		d.cluster.register(desc, 1)
		reports = append(reports, &metapb.NodeReport{Node: desc, Full: true})
	}
	for i := range ranges {
		r := reports[i%nodes]
		r.Facts = append(r.Facts, benchReport(nodes, i, 1, 1))
		r.Leaders++
	}
	for _, r := range reports {
		d.Report(0, r)
		r.Facts, r.Full = nil, false
	}
	for now := time.Duration(0); now < time.Minute; now += time.Second {
		for _, r := range reports {
			d.Report(now, r)
		}
		d.Step(now)
	}
	if d.cluster.ops.Len() != 0 || d.cluster.dir.gaps() != 2 {
		b.Fatalf("not idle: %v", d.Status(time.Minute))
	}
	return d, reports
}

func BenchmarkSingleRangeReport(b *testing.B) {
	d, reports := benchDriver(b, benchNodes, benchRanges)
	b.ReportAllocs()
	i := uint64(0)
	for b.Loop() {
		at := i * 7919 % benchRanges
		r := reports[at%benchNodes]
		r.Facts = []*metapb.RangeFact{benchReport(benchNodes, at, 2+i/benchRanges, 1)}
		d.Report(time.Minute, r)
		i++
	}
}

func BenchmarkIdleStep(b *testing.B) {
	d, _ := benchDriver(b, benchNodes, benchRanges)
	b.ReportAllocs()
	for b.Loop() {
		d.Step(time.Minute)
	}
}

// Step normally scans the nodes at most once per SuspectAfter. This forces a scan every time.
func BenchmarkStepWithNodeScan(b *testing.B) {
	d, _ := benchDriver(b, benchNodes, benchRanges)
	b.ReportAllocs()
	for b.Loop() {
		d.cluster.nextPhase = 0
		d.Step(time.Minute)
	}
}

func BenchmarkStepAfterANodeDied(b *testing.B) {
	d, _ := benchDriver(b, benchNodes, benchRanges)
	n := d.cluster.nodes[ids.NodeID(5)]
	b.ReportAllocs()
	for b.Loop() {
		n.lastReport -= 2 * defaults.SuspectAfter
		d.cluster.updatePhase(n)
		d.cluster.reviewSome()
		n.lastReport += 2 * defaults.SuspectAfter
		d.cluster.updatePhase(n)
		d.cluster.reviewSome()
	}
}

// The dense benchmarks use three nodes, each of which holds all 50,000 ranges.
const (
	denseNodes  = 3
	denseRanges = 50_000
)

func BenchmarkIdleStepWithDenseNodes(b *testing.B) {
	d, reports := benchDriver(b, denseNodes, denseRanges)
	b.ReportAllocs()
	now := time.Minute
	for b.Loop() { // one idle second: heartbeats only
		now += time.Second
		for _, r := range reports {
			d.Report(now, r)
		}
		for range 4 {
			d.Step(now)
		}
	}
}

// BenchmarkReportOfADenseNode measures one part of a full report.
func BenchmarkReportOfADenseNode(b *testing.B) {
	const part = 8192
	d, reports := benchDriver(b, denseNodes, denseRanges)
	b.ReportAllocs()
	generation := uint64(1)
	for b.Loop() {
		generation++
		r := reports[0]
		r.Full, r.Facts = true, nil
		for i := range uint64(part) {
			r.Facts = append(r.Facts, benchReport(denseNodes, i*denseNodes, generation, 1))
		}
		d.Report(time.Minute, r)
	}
}

func BenchmarkADenseNodeDied(b *testing.B) {
	d, _ := benchDriver(b, denseNodes, denseRanges)
	n := d.cluster.nodes[ids.NodeID(2)]
	b.ReportAllocs()
	for b.Loop() {
		n.lastReport -= 2 * defaults.SuspectAfter
		d.cluster.updatePhase(n)
		d.plan()
		n.lastReport += 2 * defaults.SuspectAfter
		d.cluster.updatePhase(n)
		d.plan()
	}
}

const (
	manyNodes  = 1000
	manyRanges = 1_000_000
)

// typicalReport returns the report of a typical, lightly loaded range.
func typicalReport(i, generation uint64) *metapb.RangeFact {
	f := benchReport(manyNodes, i, generation, 1)
	which := i / manyNodes // keeps the nodes balanced
	f.Stats = &metapb.RangeStats{ValueBytes: int64(24+which*7919%16) << 20}
	f.CpuMicrosPerSecond = 300 + which*31%1400
	f.WriteBytesPerSecond = 1000 + which*17%5000
	return f
}

func heap() uint64 {
	runtime.GC()
	var m runtime.MemStats
	runtime.ReadMemStats(&m)
	return m.HeapAlloc
}

// millionDriver returns a driver that has received all full reports, and the heartbeats that keep
// its nodes live.
func millionDriver(b *testing.B) (*Driver, []*metapb.NodeReport) {
	before := heap()
	d := NewDriver(Config{Self: 1, ClusterID: 7, KV: newMemKV()})
	d.SetActive(true, 0)
	reports := make([]*metapb.NodeReport, manyNodes)
	for n := range reports {
		id := uint64(n + 1)
		desc := &metapb.NodeDescriptor{NodeId: id, StoreId: id, NewestVersion: newest}
		d.cluster.register(desc, 1)
		reports[n] = &metapb.NodeReport{Node: desc, Full: true, Leaders: manyRanges / manyNodes,
			DiskBytes: 1 << 40, DiskFreeBytes: 1 << 39}
	}
	for n, r := range reports {
		for i := uint64(n); i < manyRanges; i += manyNodes {
			r.Facts = append(r.Facts, typicalReport(i, 1))
		}
		d.Report(0, r)
		r.Facts, r.Full = nil, false
	}
	b.Logf("%d bytes of memory per range, including the directory", (heap()-before)/manyRanges)
	for now := time.Duration(0); now < time.Minute; now += time.Second {
		for _, r := range reports {
			d.Report(now, r)
		}
		d.Step(now)
	}
	for d.cluster.sweep.running { // finish the initial sweep
		d.Step(time.Minute)
	}
	if !d.planning || d.cluster.ops.Len() != 0 {
		b.Fatalf("not idle: %v", d.Status(time.Minute).GetProblems())
	}
	return d, reports
}

// BenchmarkStep measures a Step with a million ranges: idle, after 1,000 range reports, with every
// scheduler finding nothing to do, and after a new node joins.
func BenchmarkStep(b *testing.B) {
	d, reports := millionDriver(b)
	c := d.cluster
	now := time.Minute
	b.Run("quiet", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			d.Step(now)
		}
	})
	generation := uint64(1)
	b.Run("thousand-facts", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			b.StopTimer()
			generation++
			facts := make([][]*metapb.RangeFact, manyNodes)
			for k := range uint64(1000) {
				i := (k*999_983 + generation) % manyRanges
				facts[i%manyNodes] = append(facts[i%manyNodes], typicalReport(i, generation))
			}
			b.StartTimer()
			for n, some := range facts {
				if len(some) > 0 {
					reports[n].Facts = some
					d.Report(now, reports[n])
					reports[n].Facts = nil
				}
			}
			d.Step(now)
		}
	})
	b.Run("all-schedulers-look", func(b *testing.B) {
		b.ReportAllocs()
		for b.Loop() {
			c.unbalanced = true
			d.Step(now)
		}
	})
	desc := &metapb.NodeDescriptor{NodeId: manyNodes + 1, StoreId: manyNodes + 1, NewestVersion: newest}
	c.register(desc, 1)
	d.Report(now, &metapb.NodeReport{Node: desc, Full: true, DiskBytes: 1 << 40,
		DiskFreeBytes: 1 << 39})
	c.nodes[ids.NodeID(manyNodes+1)].phase = phaseStable
	for c.sweep.running {
		c.sweepSome()
	}
	b.Run("a-node-joined", func(b *testing.B) {
		planned := 0
		for b.Loop() {
			c.unbalanced = true
			ops, _ := c.schedule(budget{transfers: 2000, moves: 1000, limit: 1000})
			planned += len(ops)
		}
		b.ReportMetric(float64(planned)/float64(b.N), "operators/op")
	})
	for _, r := range c.dir.byID {
		r.avoid = manyNodes + 1
	}
	b.Run("nothing-may-go-there", func(b *testing.B) { // the search finds no candidate
		for b.Loop() {
			c.unbalanced = true
			for _, n := range c.nodes {
				n.sched.noCandidatesUntil = 0
			}
			all := budget{transfers: 2000, moves: 1000, limit: 1000}
			if ops, _ := c.schedule(all); len(ops) > 0 {
				b.Fatal(ops)
			}
		}
	})
}
