package placement

import (
	"encoding/binary"
	"fmt"
	"sort"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// threeZones returns a driver that has received all full reports, with one replica of each range
// per zone, and its nodes' heartbeats.
func threeZones(t *testing.T, nodes, ranges uint64) (*Driver, []*metapb.NodeReport) {
	t.Helper()
	d := NewDriver(Config{Self: 1, ClusterID: 7, KV: newMemKV(), DeadAfter: time.Minute})
	d.SetActive(true, 0)
	reports := make([]*metapb.NodeReport, nodes)
	for n := range reports {
		id := uint64(n + 1)
		desc := &metapb.NodeDescriptor{NodeId: id, StoreId: id,
			Locality: []string{fmt.Sprintf("zone=z%d", n%3)}, NewestVersion: newest}
		d.cluster.register(desc, 1)
		reports[n] = &metapb.NodeReport{Node: desc, Full: true, DiskBytes: 1 << 40,
			DiskFreeBytes: 1 << 39}
	}
	for i := range ranges {
		f := benchReport(nodes, i, 1, 1)
		if i == 0 {
			f.Descriptor_.Start = []byte{0x10}
		}
		if i == ranges-1 {
			f.Descriptor_.End = []byte{0x21}
		}
		r := reports[i%nodes]
		r.Facts = append(r.Facts, f)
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
	for d.cluster.sweep.running || d.cluster.sweep.behind() {
		d.Step(time.Minute)
	}
	if s := d.Status(time.Minute); s.GetTolerates() != 1 || len(s.GetProblems()) > 0 {
		t.Fatalf("not idle: %v", s)
	}
	return d, reports
}

// lostZone drives a cluster through the loss of its first zone.
type lostZone struct {
	t       *testing.T
	d       *Driver
	reports []*metapb.NodeReport
	now     time.Duration
	lost    bool // the first zone is down
}

// run advances time. No step may exceed the review limit, and no report may trigger reviews.
func (z *lostZone) run(long time.Duration) {
	z.t.Helper()
	c := z.d.cluster
	for end := z.now + long; z.now < end; z.now += 250 * time.Millisecond {
		before := c.reviews
		for n, r := range z.reports {
			if z.now%time.Second == 0 && (!z.lost || n%3 != 0) {
				z.d.Report(z.now, r)
			}
		}
		if c.reviews != before {
			z.t.Fatalf("reports without changes triggered %d range reviews", c.reviews-before)
		}
		z.d.Step(z.now)
		if got := c.reviews - before; got > maxReviewed+maxSwept {
			z.t.Fatalf("at %v one step reviewed %d ranges", z.now, got)
		}
	}
	if c.sweep.behind() || c.sweep.running {
		z.t.Fatal("reviews never finish")
	}
	verify(z.t, c)
}

func TestZoneLossAndReturnAreReviewedPerReplicaSet(t *testing.T) {
	t.Parallel()
	const ranges = 3 * maxReviewed
	d, reports := threeZones(t, 9, ranges)
	// pause placement, since this test counts only reviews
	d.Pause(true, "a test", func(*metapb.PlacementSettings, error) {})
	c := d.cluster
	z := &lostZone{t: t, d: d, reports: reports, now: time.Minute, lost: true}
	want := func(when string, long time.Duration, leaderless, repairs int) {
		t.Helper()
		before := c.reviews
		z.run(long)
		got, _ := c.leaderless()
		if n := len(queued(c, c.repairQueue)); got != leaderless || n != repairs {
			t.Fatalf("%s: %d of %d ranges without a leader, %d of %d need repair", when, got,
				leaderless, n, repairs)
		}
		// Each set is reviewed for its node, and in up to two passes.
		if got := int(c.reviews - before); got > 3*c.sets.Len() || c.sets.Len() != 9 {
			t.Fatalf("%s: %d reviews of %d sets", when, got, c.sets.Len())
		}
	}
	want("silent", 30*time.Second, ranges/3, 0)
	want("given up", time.Minute, ranges/3, ranges)
	z.lost = false
	want("back", 30*time.Second, 0, 0)
}

// The counters are incomplete while reviews are pending.
func TestStatusReportsPendingReviews(t *testing.T) {
	t.Parallel()
	const nodes = 3 * (maxReviewed/9 + 1) // each is in three sets
	d, _ := threeZones(t, nodes, nodes)
	for _, id := range d.cluster.order {
		d.cluster.reviewOf(d.cluster.nodes[id])
	}
	s := d.Status(time.Minute)
	if !d.cluster.sweep.behind() || s.GetTolerates() != 0 ||
		!strings.Contains(strings.Join(s.GetProblems(), "; "), "placement is still rechecking ranges") {
		t.Fatalf("%v", s)
	}
}

// fiveReplicas returns eight nodes with five-replica ranges. All have a replica on n6, and the last
// few also have one on n7. With apart, a different leader puts each in a replica set of its own.
func fiveReplicas(many, few int, apart bool) *cluster {
	c, _ := situation(5, "ssssssss", false, 1, voting(1, 2, 3, 4, 5)...)
	key := func(n int) []byte { return binary.BigEndian.AppendUint64([]byte{0x20}, uint64(n)) }
	for i := range many {
		d := &metapb.RangeDescriptor{RangeId: uint64(i + 100), Start: key(i), End: key(i + 1),
			Generation: 2, Replicas: voting(1, 2, 3, 4, 6)}
		if i >= many-few {
			d.Replicas = voting(1, 2, 3, 6, 7)
		}
		leader := uint64(1)
		if apart {
			leader = uint64(i + 10)
		}
		c.applyReport(1, &metapb.RangeFact{LeaderNode: leader, Term: 1, Descriptor_: d})
	}
	return c
}

func TestTheMostEndangeredComeFirstAlthoughTheyAreReviewedLast(t *testing.T) {
	t.Parallel()
	const many, few = 2*maxReviewed + 100, 10
	c := fiveReplicas(many, few, true)
	last := c.dir.byID[many+99]
	began := c.now
	for _, id := range []ids.NodeID{6, 7} {
		c.nodes[id].lastReport = 0
		c.updatePhase(c.nodes[id])
	}
	for parts := 1; ; parts++ {
		before := c.reviews
		c.reviewSome()
		if got := c.reviews - before; got > maxReviewed {
			t.Fatalf("%d sets were reviewed immediately", got)
		}
		if !c.sweep.behind() {
			if parts < 3 {
				t.Fatalf("the review took %d batches", parts)
			}
			break
		}
		if r := c.nextToCheck(); r != nil && c.condition(r).need != needUrgent {
			t.Fatalf("%v is queued for repair before all higher-risk ranges are known", r.id())
		}
		// Decisions about a range do not wait for its review.
		if parts == 1 && (last.set.health.need != needNothing || c.condition(last).need != needUrgent) {
			t.Fatalf("%+v, now %+v", last.set.health, c.condition(last))
		}
		c.now += 250 * time.Millisecond
	}
	c.wake()
	// The order matches that of an immediate review of all ranges.
	var want []repairItem
	for id, r := range c.dir.byID {
		if h := c.assess(r); h.need != needNothing {
			want = append(want, repairItem{h.need, h.tolerates, member{began, id}, 0})
		}
	}
	sort.Slice(want, func(i, j int) bool { return repairOrder(want[i], want[j]) })
	if len(want) != many || want[few-1].need != needUrgent || want[few].need != needRepair {
		t.Fatalf("%d ranges need repair: %v", len(want), want[:few+1])
	}
	for i, w := range want {
		if r := c.nextToCheck(); r == nil || r.repairItem() != w {
			t.Fatalf("position %d: %v, want %+v", i, r, w)
		}
	}
	verify(t, c)
}

// A node that changes during its review is reviewed again from the start, after the other nodes.
func TestANodeThatChangesDuringItsReviewIsReviewedAgain(t *testing.T) {
	t.Parallel()
	const many = 2*maxReviewed + 100
	c := fiveReplicas(many, 10, true)
	n := c.nodes[6]
	for range 3 {
		n.lastReport = 0
		c.updatePhase(n)
		c.reviewSome()
		n.lastReport = c.now
		c.updatePhase(n)
		c.reviewSome()
		if len(c.sweep.nodes) > 2 {
			t.Fatalf("%d nodes are queued for review", len(c.sweep.nodes))
		}
	}
	n.lastReport = 0
	c.updatePhase(n)
	for c.sweep.behind() {
		c.reviewSome()
	}
	if got := len(queued(c, c.repairQueue)); got != many {
		t.Fatalf("%d of %d ranges need repair", got, many)
	}
	verify(t, c)
}

// After a zone fails, a third of all ranges end their warm-up at the same time.
func TestWarmupsEndInBatches(t *testing.T) {
	t.Parallel()
	const many = 2*maxWarmupsEnded + 5
	c := fiveReplicas(many, 0, false)
	tell := func(leader, term, cpu uint64) {
		for i := range uint64(many) {
			c.applyReport(ids.NodeID(leader), &metapb.RangeFact{LeaderNode: leader, Term: term,
				Descriptor_: c.dir.byID[ids.RangeID(i+100)].desc, CpuMicrosPerSecond: cpu})
		}
	}
	tell(1, 1, 400)
	tell(2, 2, 200)
	c.now += meterWarmup
	for left, parts := many, 1; left > 0; parts++ {
		c.endWarmups()
		settled := left - len(c.sched.warmups)
		if left -= settled; settled > maxWarmupsEnded || len(c.sched.warmupQueue) != left {
			t.Fatalf("%d finished warm-up at once, %d are left, %d in the queue", settled, left,
				len(c.sched.warmupQueue))
		}
		if got, want := c.nodes[2].load.cpu, int64(400*left+200*(many-left)); got != want {
			t.Fatalf("after %d batches n2 has load %d, want %d", parts, got, want)
		}
		verifyLoads(t, c)
	}
}

// Every step takes longer than SuspectAfter. All nodes but one keep reporting.
func TestSlowDriverDetectsFailedNodes(t *testing.T) {
	t.Parallel()
	d, reports := threeZones(t, 9, 90)
	n := d.cluster.nodes[1]
	now, suspected := time.Minute, time.Duration(0)
	for n.phase != phaseDead {
		now += 2*defaults.SuspectAfter - time.Second
		for _, r := range reports[1:] {
			d.Report(now, r)
		}
		d.Step(now)
		if n.phase < phaseLive && suspected == 0 {
			suspected = now
		}
		if now > 20*time.Minute {
			t.Fatalf("n1 has been silent for %v and is in phase %d", now-time.Minute, n.phase)
		}
	}
	if suspected <= time.Minute+2*defaults.SuspectAfter {
		t.Errorf("a single long step made n1 suspect")
	}
	for id, o := range d.cluster.nodes {
		if id != 1 && o.failures > 0 {
			t.Errorf("%v reported on every step, but has %d recorded failures", id, o.failures)
		}
	}
}
