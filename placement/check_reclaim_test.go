package placement

import (
	"slices"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestARemovedKeyspaceMovesToItsNeighbor(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1, 4)
	l.c.mergeBelow = 0 // disables ordinary merges
	all := &metapb.Rule{Name: "all", Replicas: 3}
	single := &metapb.Rule{Name: "single", Keyspace: "a", Replicas: 1}
	l.rule(all, single, &metapb.Rule{Name: "kept", Keyspace: "b", Replicas: 3})
	report := func(id uint64, name, next string, reclaimable bool, nodes ...uint64) *rangeState {
		d := &metapb.RangeDescriptor{
			RangeId: id, Start: kv.KeyspaceHead(name), End: kv.KeyspaceHead(next), Generation: 1,
			StickyUntil: stickyForever,
		}
		for _, n := range nodes {
			d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: n, ReplicaId: n, Role: roleVoter})
		}
		return l.c.applyReport(1, &metapb.RangeFact{
			Descriptor_: d, LeaderNode: nodes[0], Term: 1, Reclaimable: reclaimable,
			Stats: &metapb.RangeStats{ValueBytes: int64(id) * mib},
		})
	}
	left, right := report(2, "a", "b", false, 4), report(3, "b", "c", true, 1, 2, 3)
	if op, _ := l.c.nextMerge(); op != nil || !strings.Contains(l.c.unreclaimable(left, right), "kept") {
		t.Fatalf("a keyspace with a rule was moved by %v", op)
	}
	l.rule(all, single)
	l.c.now += reclaimRetry
	op, _ := l.c.nextMerge()
	if op == nil {
		t.Fatalf("no merge: %s", l.c.unreclaimable(left, right))
	}
	last, voters := op.steps[len(op.steps)-1], right.votersOf()
	for _, s := range op.steps[:len(op.steps)-1] {
		if voters = s.votersAfter(voters); s.of != right.id() || s.deferReason(l.c, right) != "" {
			t.Errorf("step %v moves the neighbor, or is deferred", s)
		}
	}
	if last.kind != merge || !slices.Equal(voters, left.votersOf()) {
		t.Errorf("the steps %v leave the voters %v", op.steps, voters)
	}
	report(3, "b", "c", false, 1, 2, 3)
	if why := last.mergeFailReason(l.c, left); !strings.Contains(why, "in use again") {
		t.Errorf("the merge of a recreated keyspace fails with %q", why)
	}
}

// Such a transfer fails, so each attempt at the merge would send a snapshot and leave a learner.
func TestAMergeNeverTransfersLeadershipToADrainingNode(t *testing.T) {
	t.Parallel()
	l := newLab(t, 1, 4)
	l.add(load{}, 3, 4, 2)
	l.add(load{}, 1, 4, 2)
	right := l.c.dir.last()
	left := l.c.dir.previous(right)
	l.c.setMembership(l.c.nodes[4], memberDraining, 1)
	steps := l.c.mergeSteps(left, right)
	toDraining := func(s step) bool { return s.kind == transferLeader && s.node == 4 }
	if steps == nil || slices.ContainsFunc(steps, toDraining) {
		t.Errorf("the steps are %v, want a transfer to n2", steps)
	}
	l.c.setMembership(l.c.nodes[2], memberDraining, 1)
	if steps := l.c.mergeSteps(left, right); steps != nil {
		t.Errorf("no other voter can lead, but the steps are %v", steps)
	}
}
