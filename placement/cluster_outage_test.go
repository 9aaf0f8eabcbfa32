package placement

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// unmoved fails if any command has been sent since before.
func (w *world) unmoved(before int, when string) {
	w.t.Helper()
	if w.sent != before {
		w.dump()
		w.t.Fatalf("%d commands %s", w.sent-before, when)
	}
}

func TestTenMinutesWithoutPlacementAreFollowedByNoMovement(t *testing.T) {
	t.Parallel()
	w := grown(t, 70, 20, 5)
	w.run(5 * time.Minute)
	before := w.sent
	w.node(w.driver).d.SetActive(false, w.now)
	w.run(10 * time.Minute)
	to := w.driver%5 + 1
	w.driver = to
	w.node(to).d.SetActive(true, w.now)
	w.run(15 * time.Minute)
	w.unmoved(before, "after a new driver started")
}

// The driver's process was suspended, not killed: it resumes as the driver, with no reports for ten
// minutes.
func TestStalledDriverDeclaresNoNodeDead(t *testing.T) {
	t.Parallel()
	w := grown(t, 71, 20, 5)
	w.run(5 * time.Minute)
	before := w.sent
	w.now += 10 * time.Minute
	w.run(15 * time.Minute)
	w.unmoved(before, "after a sleep")
}

// For a node that died while there was no driver, DeadAfter counts from the start of the new
// tenure.
func TestDeadAfterRestartsWithNewDriver(t *testing.T) {
	t.Parallel()
	w := grown(t, 72, 20, 5)
	w.run(5 * time.Minute)
	w.node(w.driver).d.SetActive(false, w.now)
	dead := w.driver%5 + 1
	w.node(dead).up = false
	w.run(10 * time.Minute)
	w.driver = dead%5 + 1
	began := w.now
	swaps := w.swaps
	w.node(w.driver).d.SetActive(true, w.now)
	w.runUntil(10*time.Minute, "replaced", func() bool {
		if w.swaps != swaps && w.now < began+time.Minute {
			t.Fatalf("replaced after %v", w.now-began)
		}
		replicas, _ := w.holds(dead)
		return replicas == 0 && w.allHave(3)()
	})
}

func TestShortOutageMovesNoReplicas(t *testing.T) {
	t.Parallel()
	w := grown(t, 73, 20, 5)
	w.run(5 * time.Minute)
	down := w.driver%5 + 1
	replicas, _ := w.holds(down)
	learners := w.executed[metapb.OrderKind_ORDER_KIND_ADD_LEARNER]
	for range 5 {
		w.node(down).up = false
		w.run(50 * time.Second)
		w.node(down).up, w.node(down).started = true, w.now
		w.run(20 * time.Second)
	}
	w.run(10 * time.Minute)
	after, _ := w.holds(down)
	if got := w.executed[metapb.OrderKind_ORDER_KIND_ADD_LEARNER]; got != learners ||
		after != replicas {
		t.Fatalf("%d replicas were created, node holds %d of %d", got-learners, after, replicas)
	}
	w.runUntil(5*time.Minute, "the node leads ranges again", w.even)
}

// The node returns just after the replacement of its replicas has begun. Moves that have not yet
// added a learner are cancelled, the others finish or are cleaned up, and every range ends up
// healthy.
func TestReturningNodeStopsItsReplacement(t *testing.T) {
	t.Parallel()
	w := grown(t, 74, 40, 5)
	w.run(5 * time.Minute)
	down := w.driver%5 + 1
	replicas, _ := w.holds(down)
	swaps := w.swaps
	w.node(down).up = false
	w.runUntil(5*time.Minute, "some replicas are replaced", func() bool { return w.swaps > swaps+2 })
	d := w.node(w.driver).d
	begun := d.Counts()[kindRepair].Begun
	w.node(down).up, w.node(down).full = true, true
	w.run(20 * time.Second)
	// The only further repairs remove learners that were added late.
	if more := d.Counts()[kindRepair].Begun - begun; more > uint64(replicas)/4 {
		t.Fatalf("%d repairs were started for %d replicas that are back", more, replicas)
	}
	w.runUntil(20*time.Minute, "placement is idle", func() bool {
		return w.allHave(3)() && w.status().GetOperators() == 0
	})
	w.run(10 * time.Minute)
	w.quiet(10 * time.Minute)
}

// The command to add the learner may already be in flight. If it executes, the learner is cleaned
// up.
func TestUnstartedReplacementsCancelledWhenNodeReturns(t *testing.T) {
	t.Parallel()
	d := activeDriver(t, newMemKV())
	c := d.cluster
	report := func(now time.Duration, n uint64, facts ...*metapb.RangeFact) {
		d.Report(now, &metapb.NodeReport{Full: true, Facts: facts,
			Node: &metapb.NodeDescriptor{NodeId: n, StoreId: n, NewestVersion: newest}})
	}
	for n := uint64(1); n <= 4; n++ {
		c.register(&metapb.NodeDescriptor{NodeId: n, StoreId: n, NewestVersion: newest}, 1)
	}
	ranges := []*metapb.RangeFact{benchReport(3, 0, 1, 1), benchReport(3, 3, 1, 1)}
	now := time.Duration(0)
	for ; now < defaults.DeadAfter+10*time.Second; now += time.Second {
		// No node executes commands in this test, so pause placement to keep operators from failing
		// and putting the ranges into backoff.
		d.Pause(now <= defaults.DeadAfter, "a test", func(*metapb.PlacementSettings, error) {})
		report(now, 1, ranges...)
		for n := uint64(2); n <= 4; n++ {
			if n != 3 || now == 0 {
				report(now, n)
			}
		}
		d.Step(now)
	}
	blamed := func() (count int) {
		c.ops.Scan(func(_ uint64, op *operator) bool {
			if op.blame == 3 {
				count++
			}
			return true
		})
		return count
	}
	if blamed() != 2 {
		t.Fatalf("%d operators replace the dead node", blamed())
	}
	report(now, 3)
	if blamed() != 0 {
		t.Fatal("the node is still being replaced after it returned")
	}
	last := d.Operators(&adminpb.OperatorsRequest{History: true}).GetOperators()[0]
	if last.GetOutcome() != "cancelled" || last.GetError() != "n3 is back" {
		t.Fatalf("%v", last)
	}
	verify(t, c)
	// One command reached its leader. Its learner is cleaned up.
	f := benchReport(3, 0, 2, 1)
	f.Descriptor_.Replicas = append(f.Descriptor_.Replicas, learner(4, 9))
	report(now, 1, f, ranges[1])
	d.Step(now)
	if op := c.opByRange[2]; op == nil || brief(op) != "remove 4" {
		t.Fatalf("wrong operator for the late learner: %v", op)
	}
}

// Ranges that one more failure would make unavailable are repaired first.
func TestTheMostEndangeredRangesAreRepairedFirst(t *testing.T) {
	t.Parallel()
	c, _ := situation(5, "sssddsss", false, 1, voter(1, 1), voter(2, 2), voter(3, 3),
		voter(6, 6), voter(7, 7))
	add := func(id uint64, at byte, nodes ...uint64) {
		d := &metapb.RangeDescriptor{RangeId: id, Generation: 1,
			Start: []byte{0x22, at}, End: []byte{0x22, at + 1}}
		for _, n := range nodes {
			d.Replicas = append(d.Replicas, voter(n, n))
		}
		c.applyReport(1, &metapb.RangeFact{LeaderNode: 1, Term: 1, Descriptor_: d})
	}
	add(20, 1, 1, 2, 3, 4, 6) // one dead of five
	c.now += time.Second      // these ranges are added later
	add(21, 2, 1, 2, 4, 5, 3) // two dead of five: one more failure loses quorum
	add(22, 3, 1, 2, 3, 5, 7) // one dead of five, added after the first
	var order []ids.RangeID
	for r := c.nextToCheck(); r != nil; r = c.nextToCheck() {
		order = append(order, r.id())
	}
	if len(order) != 3 || order[0] != 21 || order[1] != 20 || order[2] != 22 {
		t.Fatalf("checked in the order %v", order)
	}
	verify(t, c)
}

func TestARestartedNodeIsNotGivenLeadersAtOnce(t *testing.T) {
	t.Parallel()
	d := activeDriver(t, newMemKV())
	a, _ := join(t, d, joining(100))
	desc := joining(100).GetNode()
	desc.NodeId = a.GetNodeId()
	n := d.cluster.nodes[ids.NodeID(a.GetNodeId())]
	report := func(now, uptime time.Duration) {
		d.Report(now, &metapb.NodeReport{Node: desc, Full: true, UptimeSeconds: uptime.Seconds()})
		d.Step(now)
	}
	now := time.Duration(0)
	for ; now < 20*time.Second; now += time.Second {
		report(now, time.Hour+now)
	}
	if n.phase != phaseStable {
		t.Fatal("node is not stable")
	}
	report(now, time.Second) // it restarted too fast to become suspect
	if n.phase != phaseLive {
		t.Fatal("node accepts leaders one second after restarting")
	}
	for up := time.Second; up < probationFactor*defaults.SuspectAfter+2*time.Second; up += time.Second {
		report(now+up, up+time.Second)
	}
	if n.phase != phaseStable {
		t.Fatal("node did not become stable again")
	}
}
