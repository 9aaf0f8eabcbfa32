package placement

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// want sets a node's membership state and returns the driver's reply.
func (w *world) want(id ids.NodeID, s metapb.NodeStanding) (p *adminpb.NodeProgress, err error) {
	w.t.Helper()
	all, err := w.wantAll(s, id)
	if err != nil {
		return nil, err
	}
	return all[0], nil
}

// wantAll sets the membership state of several nodes together.
func (w *world) wantAll(
	s metapb.NodeStanding, of ...ids.NodeID,
) (all []*adminpb.NodeProgress, err error) {
	w.t.Helper()
	answered := false
	w.node(w.driver).d.SetStanding(of, s, func(got []*adminpb.NodeProgress, e error) {
		all, err, answered = got, e, true
	})
	if !answered || err == nil && len(all) != len(of) {
		w.t.Fatalf("%d replies: %v", len(all), all)
	}
	return all, err
}

// must is like want, but fails the test on an error.
func (w *world) must(id ids.NodeID, s metapb.NodeStanding) *adminpb.NodeProgress {
	w.t.Helper()
	p, err := w.want(id, s)
	if err != nil {
		w.t.Fatalf("%v to %v: %v", id, s, err)
	}
	return p
}

func (w *world) progress(id ids.NodeID) *adminpb.NodeProgress {
	w.t.Helper()
	for _, p := range w.node(w.driver).d.Nodes(w.now).GetNodes() {
		if p.GetStatus().GetNode().GetNodeId() == uint64(id) {
			return p
		}
	}
	w.t.Fatalf("%v is not listed", id)
	return nil
}

// holds counts a node's replicas and leaders.
func (w *world) holds(id ids.NodeID) (replicas, leads int) {
	for _, r := range w.ranges {
		if r.desc.ReplicaOn(uint64(id)) != nil {
			replicas++
		}
		if r.leader == id {
			leads++
		}
	}
	return replicas, leads
}

func TestDrainMovesOnlyLeaders(t *testing.T) {
	t.Parallel()
	w := grown(t, 40, 24, 4)
	replicas, leads := w.holds(2)
	if replicas == 0 || leads == 0 {
		t.Fatal("nothing to drain")
	}
	p := w.must(2, memberDraining)
	if p.GetStatus().GetStanding() != memberDraining || int(p.GetLeadersMost()) != leads {
		t.Fatalf("%v, node led %d ranges", p, leads)
	}
	last := p.GetLeadersLeft()
	w.runUntil(2*time.Minute, "the node leads no ranges", func() bool {
		p := w.progress(2)
		if p.GetLeadersLeft() > last || p.GetLeadersMost() < p.GetLeadersLeft() {
			t.Fatalf("%v, previous count was %d", p, last)
		}
		last = p.GetLeadersLeft()
		_, leads := w.holds(2)
		return leads == 0 && last == 0
	})
	w.run(time.Minute)
	if after, leads := w.holds(2); after != replicas || leads != 0 {
		t.Fatalf("%d replicas, had %d; leads %d", after, replicas, leads)
	}
	w.must(2, memberDraining) // idempotent
	// The state survives a driver change.
	w.moveDriver(3)
	w.run(time.Minute)
	if _, leads := w.holds(2); leads != 0 || w.progress(2).GetStatus().GetStanding() !=
		memberDraining {
		t.Fatal("the new driver lost the drained state")
	}
	w.must(2, memberActive)
	w.runUntil(5*time.Minute, "the node leads its share again", w.even)
	w.run(2 * time.Minute)
	w.quiet(10 * time.Minute)
}

// A transfer to a node fails when the node starts to leave, but its command may have been executed.
func TestLeadersThatArriveAsANodeStartsToLeaveMoveOnAtOnce(t *testing.T) {
	t.Parallel()
	for _, state := range []metapb.NodeStanding{memberDraining, memberDecommissioning} {
		t.Run(describeMembership(state), func(t *testing.T) {
			w := grown(t, 40, 24, 4)
			leads := func() int { _, n := w.holds(2); return n }
			w.must(2, memberDraining)
			w.runUntil(time.Minute, "the node leads no ranges", func() bool { return leads() == 0 })
			w.run(time.Minute)
			w.must(2, memberActive)
			w.runUntil(time.Minute, "the node has not reported a new leader yet", func() bool {
				return leads() > int(w.progress(2).GetLeadersLeft())
			})
			w.must(2, state)
			w.runUntil(baseCooldown/2, "the leaders move on", func() bool { return leads() == 0 })
		})
	}
}

func TestDecommissionIsPermanent(t *testing.T) {
	t.Parallel()
	for seed := range seeds(1, 3) {
		w := grown(t, 50+seed, 24, 4)
		if w.driver == 2 {
			w.moveDriver(1)
			w.run(30 * time.Second)
		}
		w.loss = 0.1 * float64(seed)
		p := w.must(2, memberDecommissioning)
		if p.GetReplicasLeft() == 0 || p.GetBytesLeft() == 0 {
			t.Fatalf("%v", p)
		}
		paced := false
		w.runUntil(20*time.Minute, "the node is decommissioned", func() bool {
			p := w.progress(2)
			paced = paced || p.GetSecondsLeft() > 0
			for id, r := range w.ranges {
				if n := len(r.voters()); n != 3 {
					t.Fatalf("%v has %d voters during the change", id, n)
				}
			}
			return p.GetStatus().GetStanding() == memberDecommissioned
		})
		if !paced {
			t.Fatal("no estimate of the remaining time")
		}
		if replicas, leads := w.holds(2); replicas+leads > 0 || !w.allHave(3)() {
			t.Fatalf("%d replicas and %d leaders left", replicas, leads)
		}
		w.loss = 0
		w.run(3 * time.Minute)
		d := w.node(w.driver).d
		if reply := d.Report(w.now, &metapb.NodeReport{Node: w.node(2).desc}); reply.Standing ==
			nil || reply.GetStanding() != memberDecommissioned || reply.GetWantFull() {
			t.Fatalf("report from a decommissioned node was accepted: %v", reply)
		}
		d.Join(&adminpb.JoinRequest{Node: w.node(2).desc}, func(_ *adminpb.JoinReply, err error) {
			if !errors.Is(err, ErrDecommissioned) || !strings.Contains(err.Error(), "empty") {
				t.Fatalf("join by a decommissioned node: %v", err)
			}
		})
		w.node(2).up = false
		w.run(5 * time.Minute)
		if s := w.status(); len(s.GetProblems()) != 0 || s.GetTolerates() != 1 {
			t.Fatalf("a decommissioned node keeps the cluster unhealthy: %v", s)
		}
		p = w.must(2, memberDecommissioning) // idempotent
		if p.GetStatus().GetStanding() != memberDecommissioned {
			t.Fatalf("repeated request returned %v", p)
		}
		if _, err := w.want(2, memberActive); !errors.Is(err, ErrRefused) {
			t.Fatalf("reactivating a decommissioned node: %v", err)
		}
		w.quiet(10 * time.Minute)
	}
}

func TestADeadNodeIsDecommissioned(t *testing.T) {
	t.Parallel()
	w := grown(t, 60, 12, 4)
	if w.driver == 3 {
		w.moveDriver(1)
		w.run(30 * time.Second)
	}
	w.node(3).up = false
	w.run(10 * time.Second)
	w.must(3, memberDecommissioning) // only suspect, but there is no need to wait for DeadAfter
	w.runUntil(10*time.Minute, "the node is decommissioned", func() bool {
		return w.progress(3).GetStatus().GetStanding() == memberDecommissioned
	})
	w.run(time.Minute)
	if s := w.status(); len(s.GetProblems()) != 0 {
		t.Fatalf("%v", s)
	}
}

func TestUndrainingStopsADecommissionMidway(t *testing.T) {
	t.Parallel()
	w := grown(t, 61, 30, 4)
	w.must(4, memberDecommissioning)
	w.runUntil(5*time.Minute, "some replicas have moved", func() bool { return w.swaps > 5 })
	w.must(4, memberActive)
	w.runUntil(10*time.Minute, "placement is idle", func() bool {
		return w.even() && w.allHave(3)() && w.status().GetOperators() == 0
	})
	w.run(5 * time.Minute)
	if replicas, _ := w.holds(4); replicas == 0 || w.progress(4).GetStatus().GetStanding() !=
		memberActive {
		t.Fatal("the decommission continued")
	}
	w.quiet(10 * time.Minute)
}

func TestUnsafeMembershipChangesAreRefused(t *testing.T) {
	t.Parallel()
	w := grown(t, 62, 6, 3)
	refused := func(id ids.NodeID, s metapb.NodeStanding, words string) {
		t.Helper()
		writes := w.kv.writes
		if _, err := w.want(id, s); !errors.Is(err, ErrRefused) ||
			!strings.Contains(err.Error(), words) {
			t.Fatalf("%v to %v: %v, want a refusal with %q", id, s, err, words)
		}
		if w.kv.writes != writes {
			t.Fatal("unexpected write")
		}
	}
	refused(9, memberDraining, "unknown node ID")
	if _, err := w.want(9, memberDraining); !errors.Is(err, ErrUnknownNode) {
		t.Fatalf("an unknown node: %v", err)
	}
	refused(2, memberDecommissioning, "rule default needs 3 replicas")
	refused(2, memberDecommissioning, "only 2 would remain")
	refused(2, memberDecommissioned, "automatically")
	w.must(1, memberDraining)
	w.must(2, memberDraining)
	refused(3, memberDraining, "last node")
	w.must(1, memberActive)
	w.must(2, memberActive)
	w.join()
	w.runUntil(20*time.Minute, "even", w.even)
	w.run(5 * time.Minute)
	down := ids.NodeID(3)
	if w.driver == down {
		down = 2
	}
	w.node(down).up = false
	w.run(10 * time.Second)
	other := ids.NodeID(4)
	refused(other, memberDecommissioning, "would lose quorum without n4")
	refused(other, memberDraining, "would lose quorum without n4")
	w.node(down).up = true
	w.run(10 * time.Second)
	w.must(other, memberDraining)
}

func TestNodesThatLeaveTogetherAreRefusedTogether(t *testing.T) {
	t.Parallel()
	w := grown(t, 65, 6, 5)
	refused := func(s metapb.NodeStanding, words string, of ...ids.NodeID) {
		t.Helper()
		writes := w.kv.writes
		if _, err := w.wantAll(s, of...); !errors.Is(err, ErrRefused) ||
			!strings.Contains(err.Error(), words) {
			t.Fatalf("%v to %v: %v, want a refusal with %q", of, s, err, words)
		}
		if w.kv.writes != writes {
			t.Fatalf("%v to %v: unexpected write", of, s)
		}
	}
	refused(memberDraining, "unknown node ID", 1, 2, 9)
	refused(memberDraining, "n1, n2, n3, n4, n5 are the last nodes", 1, 2, 3, 4, 5)
	refused(memberDecommissioning, "without n3, n4, n5 only 2 would remain", 3, 4, 5)
	if _, err := w.wantAll(memberDraining, 1, 2); err != nil {
		t.Fatal(err)
	}
	// Draining nodes do not count as capacity.
	refused(memberDecommissioning, "without n4 only 2 would remain: draining nodes do not count", 4)
	refused(memberActive, "unknown node ID", 1, 9)
	if _, err := w.wantAll(memberActive, 1, 2, 3); err != nil {
		t.Fatal(err)
	}
	all, err := w.wantAll(memberDecommissioning, 4, 5)
	if err != nil || all[0].GetStatus().GetNode().GetNodeId() != 4 ||
		all[1].GetStatus().GetStanding() != memberDecommissioning {
		t.Fatalf("%v %v", all, err)
	}
}

// Dead nodes do not count as capacity, or decommissioning a live node could wait forever for them
// to return.
func TestDeadNodeIsNotCapacity(t *testing.T) {
	t.Parallel()
	w := grown(t, 68, 12, 4)
	if w.driver == 3 {
		w.moveDriver(1)
		w.run(30 * time.Second)
	}
	w.node(3).up = false
	w.runUntil(20*time.Minute, "the dead node's replicas are replaced", func() bool {
		replicas, _ := w.holds(3)
		return replicas == 0
	})
	if _, err := w.want(4, memberDecommissioning); !errors.Is(err, ErrRefused) || !strings.Contains(
		err.Error(), "without n4 only 2 would remain: dead nodes do not count") {
		t.Fatalf("decommissioning a live node while another is dead: %v", err)
	}
	w.must(3, memberDecommissioning) // the dead node itself may leave
}

func TestJointLeaveChecksQuorum(t *testing.T) {
	t.Parallel()
	w := grown(t, 66, 12, 6)
	w.set(&metapb.Rule{Name: "all", Replicas: 5})
	w.runUntil(20*time.Minute, "every range has five replicas", w.allHave(5))
	down := ids.NodeID(6)
	if w.driver == down {
		w.moveDriver(1)
		w.run(30 * time.Second)
	}
	w.node(down).up = false
	w.run(10 * time.Second)
	if _, err := w.wantAll(memberDraining, 2, 3); !errors.Is(err, ErrRefused) ||
		!strings.Contains(err.Error(), "would lose quorum without n2, n3") {
		t.Fatalf("two of five nodes while a third is down: %v", err)
	}
	if _, err := w.wantAll(memberDraining, 2); err != nil {
		t.Fatalf("a single node: %v", err)
	}
}

// Another driver decommissions a node just as this one drains it together with others.
func TestPartialMembershipChangeRollsBack(t *testing.T) {
	t.Parallel()
	w := grown(t, 67, 6, 5)
	done := false
	w.kv.conflict = func(key []byte) {
		if string(key) == string(meta.MembershipKey(5)) && !done {
			done = true
			w.kv.clock++
			w.kv.rows[string(key)] = meta.KeyValue{
				Key: key, Value: meta.EncodeNumber(uint64(memberDecommissioned)), Version: w.kv.clock,
			}
		}
	}
	if _, err := w.wantAll(memberDraining, 3, 4, 5); !errors.Is(err, ErrRefused) {
		t.Fatalf("%v", err)
	}
	for _, id := range []ids.NodeID{3, 4} {
		row := w.kv.rows[string(meta.MembershipKey(id))]
		if s, err := decodeMembership(row.Key, row.Value, row.Version); err != nil ||
			s != memberActive || w.progress(id).GetStatus().GetStanding() != memberActive {
			t.Errorf("%v is %v: %v", id, s, err)
		}
	}
}

func TestMembershipChangesAreSerialized(t *testing.T) {
	t.Parallel()
	w := grown(t, 63, 3, 5)
	d := w.node(w.driver).d
	w.kv.delayed = true
	var first, second error = errKV, nil
	d.SetStanding([]ids.NodeID{4}, memberDecommissioning,
		func(_ []*adminpb.NodeProgress, err error) { first = err })
	d.SetStanding([]ids.NodeID{5}, memberDecommissioning,
		func(_ []*adminpb.NodeProgress, err error) { second = err })
	if !errors.Is(second, meta.ErrRetry) {
		t.Fatalf("second change: %v", second)
	}
	for range 10 {
		w.kv.deliver(nil)
	}
	if w.kv.delayed = false; first != nil {
		t.Fatalf("first change: %v", first)
	}
}

func TestBlockedDecommissionReportsReason(t *testing.T) {
	t.Parallel()
	w := grown(t, 64, 12, 4)
	w.must(4, memberDecommissioning)
	w.runUntil(time.Minute, "the decommission is in progress", func() bool { return w.swaps > 1 })
	var settings *metapb.PlacementSettings
	w.node(w.driver).d.Pause(true, "eva, for a test", func(s *metapb.PlacementSettings, err error) {
		settings = s
	})
	if !settings.GetPaused() {
		t.Fatal("not paused")
	}
	w.runUntil(time.Minute, "no operators are running", func() bool { return w.status().GetOperators() == 0 })
	p := w.progress(4)
	if len(p.GetStuck()) != 1 || !strings.Contains(p.GetStuck()[0], "paused by eva") {
		t.Fatalf("stuck: %q", p.GetStuck())
	}
	before := w.swaps
	w.run(5 * time.Minute)
	if w.swaps != before {
		t.Fatal("moved while paused")
	}
	w.moveDriver(2) // the next driver keeps the pause
	w.run(5 * time.Minute)
	if w.swaps != before || w.status().GetPausedBy() != "eva, for a test" {
		t.Fatal("the new driver lost the pause")
	}
	w.node(w.driver).d.Pause(false, "", func(*metapb.PlacementSettings, error) {})
	w.runUntil(20*time.Minute, "decommissioned", func() bool {
		return w.progress(4).GetStatus().GetStanding() == memberDecommissioned
	})
}

// A decommission is cancelled through a new driver just as the deposed driver marks the node
// decommissioned. That state is permanent, so it must not overwrite the cancellation.
func TestCancelledDecommissionIsNotOverwritten(t *testing.T) {
	t.Parallel()
	w := grown(t, 50, 24, 4)
	if w.driver == 2 {
		w.moveDriver(1)
		w.run(30 * time.Second)
	}
	w.must(2, memberDecommissioning)
	takenBack := false
	w.kv.conflict = func(key []byte) {
		if string(key) == string(meta.MembershipKey(2)) && !takenBack {
			takenBack = true
			w.kv.clock++
			w.kv.rows[string(key)] = meta.KeyValue{
				Key: key, Value: meta.EncodeNumber(uint64(memberActive)), Version: w.kv.clock,
			}
		}
	}
	w.runUntil(20*time.Minute, "the driver tries to mark the node decommissioned", func() bool {
		return takenBack
	})
	w.run(time.Second)
	row := w.kv.rows[string(meta.MembershipKey(2))]
	if s, err := decodeMembership(row.Key, row.Value, row.Version); err != nil || s != memberActive {
		t.Fatalf("%v, %v is stored; want the active state written by the other driver", s, err)
	}
}

func (w *world) removeGone(of ...ids.NodeID) error {
	err := errors.New("no answer")
	w.node(w.driver).d.RemoveGone(of, func(e error) { err = e })
	return err
}

func TestANodeThatIsGoneIsDecommissionedWithoutCostingLiveReplicas(t *testing.T) {
	t.Parallel()
	w := grown(t, 61, 12, 3)
	w.moveDriver(1)
	w.run(30 * time.Second)
	if err := w.removeGone(3); !errors.Is(err, meta.ErrRetry) {
		t.Fatalf("removing a live node: %v", err)
	}
	w.node(3).up = false
	w.run(30 * time.Second)
	if err := errors.Join(w.removeGone(3), w.removeGone(3)); err != nil {
		t.Fatal(err)
	}
	for _, driver := range []ids.NodeID{1, 2} {
		w.moveDriver(driver)
		w.run(10 * time.Minute)
		if got := w.progress(3).GetStatus().GetStanding(); got != memberDecommissioned {
			t.Fatalf("n3 is %v", got)
		}
		for id, r := range w.ranges {
			if len(r.voters()) != 3 {
				t.Fatalf("%v has the voters %v", id, r.voters())
			}
		}
	}
}
