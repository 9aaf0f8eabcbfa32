package recovery

import (
	"fmt"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func infoOf(id uint64, start, end string, settled uint64) *adminpb.RangeInfo {
	d := &metapb.RangeDescriptor{
		RangeId: id, Start: []byte(start), End: []byte(end), Generation: 5, NextReplicaId: 4,
		Settled: settled,
	}
	for n := uint64(1); n <= 3; n++ {
		d.Replicas = append(d.Replicas, &metapb.Replica{
			NodeId: n, ReplicaId: n, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER,
		})
	}
	return &adminpb.RangeInfo{Descriptor_: d}
}

func halted(n uint64, start, end string) *adminpb.RangeCopy {
	return &adminpb.RangeCopy{
		NodeId: n, Range: infoOf(7, start, end, 0), Contest: &metapb.Contest{RangeId: 7},
	}
}

// notChosen returns a halted replica whose node knows that the range was recovered from a different
// replica.
func notChosen(n uint64, start, end string) *adminpb.RangeCopy {
	c := halted(n, start, end)
	c.Superseded = true
	return c
}

func silent(n uint64) *adminpb.RangeCopy {
	return &adminpb.RangeCopy{NodeId: n, Error: "connection refused"}
}

func led(n, id uint64, start, end string, settled uint64) *adminpb.RangeCopy {
	c := &adminpb.RangeCopy{NodeId: n, Range: infoOf(id, start, end, settled)}
	c.Range.LeaderNode = 1
	return c
}

func drops(of ...uint64) (list []*adminpb.CopyName) {
	for i := 0; i < len(of); i += 2 {
		list = append(list, &adminpb.CopyName{RangeId: of[i], NodeId: of[i+1]})
	}
	return list
}

// choice is a recovery request for r7, with its expected outcome.
type choice struct {
	name     string
	replicas []*adminpb.RangeCopy
	keep     uint64
	drop     []*adminpb.CopyName
	gone     []uint64
	want     string // substring of the error; empty for success
	chosen   string
	ends     string
}

// A plan is accepted only if afterwards every key belongs to exactly one range that can serve it.
func TestAPlanMustCoverEachKeyExactlyOnce(t *testing.T) {
	moved := halted(1, "a", "z") // moved to n4 and n5, unknown to n2 and n3
	moved.Range.Descriptor_.Generation = 6
	moved.Range.Descriptor_.Replicas[1].NodeId, moved.Range.Descriptor_.Replicas[2].NodeId = 4, 5
	elsewhere := led(3, 7, "a", "z", 1)
	elsewhere.Range.LeaderNode = 3
	absorbed := led(2, 9, "m", "z", 0)
	absorbed.Range.Descriptor_.Generation = 4
	absorbed.Range.Descriptor_.Merge = &metapb.MergeMark{
		Phase: metapb.MergePhase_MERGE_PHASE_FROZEN,
	}
	for _, c := range []choice{
		{"all halted", []*adminpb.RangeCopy{halted(1, "a", "z"), halted(2, "a", "z"),
			halted(3, "a", "z")}, 1, drops(7, 2, 7, 3), nil, "", "[7]", "[]"},
		{"one node is unreachable", []*adminpb.RangeCopy{halted(1, "a", "z"), halted(2, "a", "z"),
			silent(3)}, 1, drops(7, 2), nil, "", "[7]", "[]"},
		{"two nodes are unreachable", []*adminpb.RangeCopy{halted(1, "a", "z"), silent(2), silent(3)},
			1, nil, nil, "n2 and n3 have not confirmed", "", ""},
		{"two nodes unknown to the chosen replica are unreachable", []*adminpb.RangeCopy{moved,
			halted(2, "a", "z"), halted(3, "a", "z"), silent(4), silent(5)},
			2, nil, nil, "n4 and n5 have not confirmed", "", ""},
		{"two nodes are permanently lost", []*adminpb.RangeCopy{{NodeId: 1, Range: infoOf(7, "a", "z", 0)},
			silent(2), silent(3)}, 1, nil, []uint64{2, 3}, "", "[7]", "[]"},
		{"a reachable node is declared gone", []*adminpb.RangeCopy{halted(1, "a", "z"),
			halted(2, "a", "z"), silent(3)}, 1, nil, []uint64{2, 3}, "n2 is not gone", "", ""},
		{"two nodes have no replica", []*adminpb.RangeCopy{halted(1, "a", "z"), {NodeId: 2}, {NodeId: 3}},
			1, nil, nil, "", "[7]", "[]"},
		{"two replicas are running", []*adminpb.RangeCopy{halted(1, "a", "z"),
			{NodeId: 2, Range: infoOf(7, "a", "z", 0)}, {NodeId: 3, Range: infoOf(7, "a", "z", 0)}},
			1, nil, nil, "n2 and n3 have not confirmed", "", ""},
		{"the chosen node has no replica", []*adminpb.RangeCopy{halted(1, "a", "z"), {NodeId: 2}},
			2, nil, nil, "has no replica of it; replicas are on n1", "", ""},
		{"the chosen node is unreachable", []*adminpb.RangeCopy{halted(1, "a", "z"), silent(2)},
			2, nil, nil, "does not answer: connection refused", "", ""},
		{"other replicas have split", []*adminpb.RangeCopy{halted(1, "a", "z"), halted(2, "a", "m"),
			led(2, 9, "m", "z", 0), halted(3, "a", "m"), led(3, 9, "m", "z", 0)},
			1, nil, nil, "belong to r9 on other nodes", "", ""},
		{"the chosen replica has split, the others have not", []*adminpb.RangeCopy{halted(1, "a", "m"),
			led(1, 9, "m", "z", 0), halted(2, "a", "z"), halted(3, "a", "z")},
			1, nil, nil, "", "[7]", "[]"},
		{"the right half is missing", []*adminpb.RangeCopy{halted(1, "a", "m"),
			halted(2, "a", "z"), halted(3, "a", "z")}, 1, nil, nil, "belong to no range", "", ""},
		{"other nodes still have the merged range", []*adminpb.RangeCopy{halted(1, "a", "z"),
			halted(2, "a", "m"), absorbed, halted(3, "a", "z")}, 1, nil, nil, "", "[7]", "[]"},
		{"already recovered, one left", []*adminpb.RangeCopy{led(1, 7, "a", "z", 1), halted(2, "a", "z")},
			1, drops(7, 2), nil, "", "[]", "[]"},
		{"already recovered, another one is chosen", []*adminpb.RangeCopy{led(1, 7, "a", "z", 1),
			halted(2, "a", "z")}, 2, nil, nil, "n1 leads it", "", ""},
		{"already recovered, that node is down", []*adminpb.RangeCopy{notChosen(1, "a", "z"), {NodeId: 2},
			silent(3)}, 1, nil, nil, "n3 may have it", "", ""},
		{"already recovered while this node was down", []*adminpb.RangeCopy{halted(1, "a", "z"),
			{NodeId: 2}, silent(3)}, 1, nil, nil, "n3 may have it", "", ""},
		{"already recovered, the chosen replica has moved", []*adminpb.RangeCopy{{NodeId: 1},
			halted(2, "a", "z"), elsewhere}, 1, nil, nil,
			"recover r7 --keep n3", "", ""},
		{"already recovered, that node is gone", []*adminpb.RangeCopy{notChosen(1, "a", "z"), {NodeId: 2},
			silent(3)}, 1, nil, []uint64{3}, "", "[7]", "[]"},
		{"nothing to choose", []*adminpb.RangeCopy{led(1, 7, "a", "z", 1)}, 1, nil, nil,
			"has not diverged", "", ""},
		{"removing a serving replica", []*adminpb.RangeCopy{led(1, 7, "a", "z", 1),
			halted(2, "a", "z")}, 1, drops(7, 1), nil,
			"no replica of r7 that can be removed: diverged replicas are on n2", "", ""},
	} {
		c.check(t)
	}
}

// If two histories cover the same keys, the ranges of the chosen history survive and the others are
// removed.
func TestAChoiceBetweenTwoHistoriesTakesAllRangesOfOne(t *testing.T) {
	// r7 was split at f in one history, and at m in the other.
	other := func(n, id uint64, start, end string) *adminpb.RangeCopy {
		c := halted(n, start, end)
		c.Range.Descriptor_.RangeId, c.Contest.RangeId = id, id
		return c
	}
	two := []*adminpb.RangeCopy{halted(1, "a", "f"), other(1, 8, "f", "z"), silent(2),
		halted(3, "a", "m"), other(3, 9, "m", "z")}
	halfDone := []*adminpb.RangeCopy{led(1, 7, "a", "f", 1), other(1, 8, "f", "z"), {NodeId: 2},
		halted(3, "a", "m"), other(3, 9, "m", "z")}
	left := []*adminpb.RangeCopy{led(1, 7, "a", "f", 1), led(1, 8, "f", "z", 1), {NodeId: 2},
		other(3, 9, "m", "z")}
	for _, c := range []choice{
		{"two histories, the first", two, 1, drops(7, 3, 9, 3), nil, "", "[7 8]", "[9]"},
		{"two histories, the second", two, 3, drops(7, 1, 8, 1), nil, "", "[7 9]", "[8]"},
		{"two histories, removing a chosen replica", two, 3, drops(8, 1, 9, 3), nil,
			"no replica of r9 that can be removed", "", ""},
		{"two histories, one replica was not reviewed", two, 1, drops(7, 3), nil,
			"r9 on n3 has only now been found to have diverged", "", ""},
		{"two histories, half done", halfDone, 1, drops(7, 3, 9, 3), nil, "", "[8]", "[9]"},
		{"two histories, one replica is left", left, 1, drops(9, 3), nil, "", "[]", "[9]"},
	} {
		c.check(t)
	}
}

// A range that is stalled because the chosen replica holds its keys is marked as diverged, unless
// it serves or has a replica on the chosen node.
func TestBlockingRangesAreMarkedDiverged(t *testing.T) {
	serves := led(1, 9, "p", "z", 0)
	serves.Serves = true
	replicas := []*adminpb.RangeCopy{halted(1, "a", "m"), led(1, 8, "m", "p", 0), serves,
		silent(2), halted(3, "a", "z")}
	for keep, want := range map[uint64]string{1: "[]", 2: "[]", 3: "[8]"} {
		got := []uint64{}
		for _, m := range Blocking(&adminpb.SettleRequest{RangeId: 7, KeepNode: keep}, replicas) {
			got = append(got, m.GetRangeId())
		}
		if fmt.Sprint(got) != want {
			t.Errorf("choosing n%d marks %v as diverged, want %s", keep, got, want)
		}
	}
}

func (c *choice) check(t *testing.T) {
	t.Helper()
	p, err := NewPlan(&adminpb.SettleRequest{
		RangeId: 7, KeepNode: c.keep, Drop: c.drop, GoneNodes: c.gone,
	}, c.replicas)
	ends := []uint64{}
	for _, d := range p.Drop {
		if d.GetEnds() {
			ends = append(ends, d.GetRangeId())
		}
	}
	switch {
	case c.want == "" && err != nil, c.want != "" && err == nil:
		t.Errorf("%s: %v", c.name, err)
	case err != nil && !strings.Contains(err.Error(), c.want):
		t.Errorf("%s: %v, want %q", c.name, err, c.want)
	case err != nil:
	case fmt.Sprint(p.Recover) != c.chosen || fmt.Sprint(ends) != c.ends || len(p.Drop) != len(c.drop):
		t.Errorf("%s: %+v, ending ranges %v", c.name, p, ends)
	case p.Above.GetSettled() == 0 || len(p.Recover) > 0 && (p.Above.GetGeneration() <= 6 ||
		p.Above.GetReplicaId() < 4):
		t.Errorf("%s: starts at %v, not above the other replicas", c.name, p.Above)
	}
}

// After a permanent loss of quorum, the replicas that were not chosen have not diverged, but may
// have newer data.
func TestAbandonedReplicasAreMarkedDiverged(t *testing.T) {
	free := func(n uint64) *adminpb.RangeCopy {
		return &adminpb.RangeCopy{NodeId: n, Range: infoOf(7, "a", "z", 0)}
	}
	replicas := []*adminpb.RangeCopy{free(1), free(2), halted(3, "a", "z"), silent(4)}
	got := Abandoned(Plan{Recover: []uint64{7}}, &adminpb.SettleRequest{KeepNode: 1}, replicas)
	if len(got) != 1 || got[0].GetRangeId() != 7 || got[0].GetKnows().GetNodeId() != 2 {
		t.Errorf("got %v, want r7 on n2", got)
	}
	if got = Abandoned(Plan{}, &adminpb.SettleRequest{KeepNode: 1}, replicas); len(got) > 0 {
		t.Errorf("nothing is recovered, but got %v", got)
	}
}

func TestTheChosenReplicaIsNotifiedOfTheDivergence(t *testing.T) {
	chosen := led(1, 7, "a", "z", 0)
	replicas := []*adminpb.RangeCopy{chosen, halted(2, "a", "z"), halted(3, "a", "z")}
	r := &adminpb.SettleRequest{RangeId: 7, KeepNode: 1}
	p, err := NewPlan(r, replicas)
	if err != nil || fmt.Sprint(p.Recover) != "[7]" {
		t.Fatalf("%v is chosen: %v", p.Recover, err)
	}
	if got := Unnotified(p, r, replicas); len(got) != 1 || got[0].GetKnows().GetNodeId() != 1 {
		t.Errorf("n1 is notified of %v", got)
	}
	chosen.Contest = &metapb.Contest{RangeId: 7}
	if got := Unnotified(p, r, replicas); len(got) > 0 {
		t.Errorf("n1 is notified again of %v", got)
	}
}

// A range was merged away while n1, the only node with some of its writes, was down. The surviving
// range was never recovered, but n1's replica can still be removed.
func TestAReplicaOfAMergedRangeCanBeRemoved(t *testing.T) {
	replicas := []*adminpb.RangeCopy{halted(1, "m", "z"), led(2, 9, "a", "z", 0), led(3, 9, "a", "z", 0)}
	p, err := NewPlan(&adminpb.SettleRequest{
		RangeId: 7, KeepNode: 2, Drop: drops(7, 1),
	}, replicas)
	if err != nil || len(p.Recover) > 0 || len(p.Drop) != 1 {
		t.Fatalf("%+v: %v", p, err)
	}
	if d := p.Drop[0]; !d.GetEnds() || d.GetAbove().GetSettled() <= replicas[0].GetContest().GetSettled() {
		t.Errorf("the replica's node would reject %v", d)
	}
}

// A range may be recovered twice, the second time while the node chosen first is unreachable. The
// two recovered ranges must not mistake each other's replicas for their own.
func TestRecoveriesOnTwoNodesUseDisjointNumbers(t *testing.T) {
	var before *adminpb.SettleAbove
	for keep := uint64(1); keep <= 2; keep++ {
		replicas := []*adminpb.RangeCopy{halted(1, "a", "z"), halted(2, "a", "z"), silent(3)}
		p, err := NewPlan(&adminpb.SettleRequest{RangeId: 7, KeepNode: keep}, replicas)
		if err != nil {
			t.Fatal(err)
		}
		if a := p.Above; before != nil && (a.GetReplicaId() < before.GetReplicaId()+margin ||
			a.GetTerm() < before.GetTerm()+margin ||
			a.GetGeneration() < before.GetGeneration()+margin) {
			t.Errorf("the replica on n%d starts at %v, the previous one at %v", keep, a, before)
		}
		before = p.Above
	}
}

// Plan.Kept omits a range that is served by a replica on another node.
func TestAnUnchosenReplicaIsNotListedAsKept(t *testing.T) {
	left := halted(1, "m", "z")
	left.Range.Descriptor_.RangeId, left.Contest.RangeId = 8, 8
	whole := halted(2, "a", "z")
	p, err := NewPlan(&adminpb.SettleRequest{RangeId: 7, KeepNode: 1}, []*adminpb.RangeCopy{
		led(1, 7, "a", "m", 1), left, whole, led(3, 8, "m", "z", 1),
	})
	if err != nil || fmt.Sprint(p.Kept) != "[7]" {
		t.Errorf("%v are kept on n1: %v", p.Kept, err)
	}
}

// r7 absorbed r9 while n1 was down, so n1 still has replicas of both, and its r9 replica has no
// leader. If that replica were chosen, two ranges would serve its keys.
func TestAReplicaOfAMergedRangeIsNotChosen(t *testing.T) {
	behind, left := led(1, 7, "a", "m", 0), led(1, 9, "m", "z", 0)
	behind.Range.Descriptor_.Generation, left.Range.Descriptor_.Generation = 4, 4
	left.Range.Descriptor_.Merge = &metapb.MergeMark{Phase: metapb.MergePhase_MERGE_PHASE_FROZEN}
	left.Range.LeaderNode = 0
	p, err := NewPlan(&adminpb.SettleRequest{RangeId: 9, KeepNode: 1}, []*adminpb.RangeCopy{
		behind, left, led(2, 7, "a", "z", 0), led(3, 7, "a", "z", 0),
	})
	if err == nil && len(p.Recover) > 0 {
		t.Errorf("%v are recovered from n1", p.Recover)
	}
}

func TestAPlanRaisesTheThresholdUnlessAReplicaMayReturn(t *testing.T) {
	one, two, three := halted(1, "a", "z"), halted(2, "a", "z"), halted(3, "a", "z")
	for name, c := range map[string]struct {
		replicas []*adminpb.RangeCopy
		gone     []uint64
		raises   bool
	}{
		"all respond":              {[]*adminpb.RangeCopy{one, two, three}, nil, true},
		"the others are gone":      {[]*adminpb.RangeCopy{one, silent(2), silent(3)}, []uint64{2, 3}, true},
		"another node is down":     {[]*adminpb.RangeCopy{one, two, three, silent(4)}, nil, true},
		"a replica is unreachable": {[]*adminpb.RangeCopy{one, two, silent(3)}, nil, false},
	} {
		p, err := NewPlan(&adminpb.SettleRequest{RangeId: 7, KeepNode: 1, GoneNodes: c.gone}, c.replicas)
		if err != nil || p.Above.GetRaiseThreshold() != c.raises {
			t.Errorf("%s: the plan starts at %v: %v", name, p.Above, err)
		}
	}
}
