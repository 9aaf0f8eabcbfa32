package placement

import (
	"flag"
	"math"
	"runtime"
	"slices"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

var storedRanges = flag.Uint64("placement.ranges", 1_000_000, "ranges of the benchmarks of three nodes")

// denseCluster is a driver whose first three nodes each hold every range.
type denseCluster struct {
	t          testing.TB
	d          *Driver
	heartbeats []*metapb.NodeReport
	down       uint64 // a node that sends no reports, or 0
	now        time.Duration
}

func newDenseCluster(t testing.TB, nodes uint64) *denseCluster {
	d := NewDriver(Config{Self: 1, ClusterID: 7, KV: newMemKV(), MaxPeers: defaults.MaxPeers,
		MergeBelow: defaults.RangeSize / 4, MergeAfter: 24 * time.Hour})
	d.SetActive(true, 0)
	dc := &denseCluster{t: t, d: d}
	for n := range nodes {
		desc := &metapb.NodeDescriptor{NodeId: n + 1, StoreId: n + 1, NewestVersion: newest}
		d.cluster.register(desc, 1)
		dc.heartbeats = append(dc.heartbeats, &metapb.NodeReport{Node: desc})
	}
	return dc
}

// denseRange returns the report of one of so many ranges.
func denseRange(i, ranges uint64) *metapb.RangeFact {
	f := benchReport(denseNodes, i, 1, 1)
	f.Descriptor_.Replicas, f.Descriptor_.NextReplicaId = voting(1, 2, 3), 4
	f.Descriptor_.StickyUntil = math.MaxInt64
	f.Stats = &metapb.RangeStats{Keys: 1, Versions: 1, KeyBytes: 20, ValueBytes: 100, LiveBytes: 120}
	if i == 0 {
		f.Descriptor_.Start = []byte{kv.SystemPrefix}
	}
	if i == ranges-1 {
		f.Descriptor_.End = []byte{kv.EndPrefix}
	}
	return f
}

// markReports is fullReports for dormant ranges. The nodes take turns.
func (dc *denseCluster) markReports(ranges uint64) (parts [][]byte) {
	const perPart = 8192
	for first := uint64(0); first < ranges; first += perPart {
		r := &metapb.NodeReport{
			Full: true, WithMarks: true, Part: uint32(first / perPart), More: first+perPart < ranges,
		}
		for i := first; i < min(first+perPart, ranges); i++ {
			f := denseRange(i, ranges)
			m := dormant.Contents{Descriptor: f.Descriptor_, Stats: f.Stats,
				Header: dormant.Header{Term: 1, Index: 9, Leader: ids.NodeID(f.LeaderNode)}}
			r.AllMarks = append(r.AllMarks, []byte(m.Encode()))
		}
		for _, heartbeat := range dc.heartbeats[:denseNodes] {
			r.Node = heartbeat.GetNode()
			part, err := proto.Marshal(r)
			if err != nil {
				dc.t.Fatal(err)
			}
			parts = append(parts, part)
		}
	}
	return parts
}

// fullReports returns the encoded parts of the first three nodes' full reports.
func (dc *denseCluster) fullReports(ranges uint64) (parts [][]byte) {
	const perPart = 8192
	for n, heartbeat := range dc.heartbeats[:denseNodes] {
		r := &metapb.NodeReport{Node: heartbeat.GetNode(), Full: true}
		for i := uint64(n); i < ranges; i += denseNodes {
			f := denseRange(i, ranges)
			heartbeat.Leaders++
			r.Facts, r.More = append(r.Facts, f), i+denseNodes < ranges
			if len(r.Facts) == perPart || !r.More {
				part, err := proto.Marshal(r)
				if err != nil {
					dc.t.Fatal(err)
				}
				parts, r.Facts, r.Part = append(parts, part), nil, r.Part+1
			}
		}
	}
	return parts
}

func (dc *denseCluster) learn(parts [][]byte) {
	for _, part := range parts {
		r := &metapb.NodeReport{}
		if err := proto.Unmarshal(part, r); err != nil {
			dc.t.Fatal(err)
		}
		dc.d.Report(dc.now, r)
	}
}

// runUntil steps the driver until done holds and nothing is left to review or check. It returns the
// number of steps from the first at which done held.
func (dc *denseCluster) runUntil(done func() bool) (steps int) {
	c := dc.d.cluster
	for steps == 0 || c.sweep.running || c.sweep.behind() || c.checkQueue.Len() > 0 {
		dc.step()
		steps += boolToInt(done())
	}
	return steps
}

func (dc *denseCluster) step() {
	dc.now += 250 * time.Millisecond
	for _, r := range dc.heartbeats {
		if r.GetNode().GetNodeId() != dc.down {
			dc.d.Report(dc.now, r)
		}
	}
	dc.d.Step(dc.now)
}

// BenchmarkThreeNodes measures a driver that learns a million ranges, and then sees a node become
// suspect, die and return. The node's ranges elect no other leader, so they send no reports. A step
// stands for 250 ms.
func BenchmarkThreeNodes(b *testing.B) {
	for b.Loop() {
		dc := newDenseCluster(b, denseNodes)
		c, parts := dc.d.cluster, dc.fullReports(*storedRanges)
		measure := func(name string, done func() bool) {
			began, reviews := time.Now(), c.reviews
			b.ReportMetric(float64(dc.runUntil(done)), name+"-steps")
			b.ReportMetric(time.Since(began).Seconds()*1000, name+"-ms")
			b.ReportMetric(float64(c.reviews-reviews), name+"-reviews")
		}
		before, began := heap(), time.Now()
		dc.learn(parts)
		b.ReportMetric(time.Since(began).Seconds(), "learn-s")
		b.ReportMetric(float64(heap()-before)/float64(*storedRanges), "B/range")
		runtime.KeepAlive(parts)
		measure("start", func() bool { return true })
		dc.down = 3
		measure("suspect", func() bool { return c.nodes[3].phase <= phaseSuspect })
		measure("dead", func() bool { return c.nodes[3].phase == phaseDead })
		if s := dc.d.Status(dc.now); s.GetUnderReplicated() != *storedRanges {
			b.Fatalf("with a dead node: %v", s)
		}
		dc.down = 0
		measure("return", func() bool { return c.nodes[3].phase >= phaseLive })
		if s := dc.d.Status(dc.now); s.GetTolerates() != 1 || len(s.GetProblems()) > 0 {
			b.Fatalf("after its return: %v", s)
		}
	}
}

// BenchmarkDormantRanges measures a new driver that receives a million marks from each of three
// nodes, and then those of a node that has restarted.
func BenchmarkDormantRanges(b *testing.B) {
	for b.Loop() {
		dc := newDenseCluster(b, denseNodes)
		measure := func(name string, parts [][]byte) {
			began := time.Now()
			dc.learn(parts)
			dc.runUntil(func() bool { return true })
			b.ReportMetric(time.Since(began).Seconds(), name)
			if s := dc.d.Status(dc.now); s.GetDormant() != *storedRanges || s.GetTolerates() != 1 {
				b.Fatal(s)
			}
		}
		before := heap()
		measure("learn-s", dc.markReports(*storedRanges))
		b.ReportMetric(float64(heap()-before)/float64(*storedRanges), "B/range")

		dc.heartbeats[2].Node = &metapb.NodeDescriptor{NodeId: 3, StoreId: 3, Life: 2, NewestVersion: newest}
		var restarted [][]byte
		for turn := range slices.Chunk(dc.markReports(*storedRanges), denseNodes) {
			restarted = append(restarted, turn[2])
		}
		measure("restart-s", restarted)
	}
}
