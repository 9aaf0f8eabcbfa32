package placement

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// situation builds a cluster with one range and one node per phase letter: s stable, l live, q
// suspect, d dead, f full, x stopping, D draining, L decommissioning, G decommissioned.
func situation(factor int, nodes string, caughtUp bool, leader uint64,
	replicas ...*metapb.Replica) (*cluster, *rangeState) {
	c := newCluster(Config{ReplicationFactor: factor}.withDefaults(), 0)
	c.now = 10 * time.Minute
	for i, letter := range nodes {
		id := ids.NodeID(i + 1)
		n := c.node(id)
		c.register(&metapb.NodeDescriptor{NodeId: uint64(id), StoreId: uint64(id), NewestVersion: newest}, 1)
		n.reported, n.full = true, true
		switch letter {
		case 's':
			n.liveSince = 0
		case 'q':
			n.lastReport = c.now - 10*time.Second
		case 'd':
			n.lastReport = 0
		case 'f':
			n.lowDisk = true
		case 'x':
			n.stopping = true
		case 'D':
			c.setMembership(n, memberDraining, 1)
		case 'L':
			c.setMembership(n, memberDecommissioning, 1)
		case 'G':
			c.setMembership(n, memberDecommissioned, 1)
		}
		c.updatePhase(n)
	}
	c.sweepSome()
	f := &metapb.RangeFact{LeaderNode: leader, Term: 1, Descriptor_: &metapb.RangeDescriptor{
		RangeId: 7, Start: []byte{0x20}, End: []byte{0x21}, Generation: 1, Replicas: replicas}}
	for _, p := range replicas {
		if caughtUp && p.GetRole() == roleLearner {
			f.CaughtUp = append(f.CaughtUp, p.GetReplicaId())
		}
	}
	return c, c.applyReport(ids.NodeID(leader), f)
}

// checkCase is a situation and the expected steps.
type checkCase struct {
	story    string
	factor   int
	nodes    string
	leader   uint64
	replicas []*metapb.Replica
	want     string
}

func checkCases() []checkCase {
	v := func(n uint64) *metapb.Replica { return voter(n, n) }
	l := func(n uint64) *metapb.Replica { return learner(n, n) }
	incoming := &metapb.Replica{NodeId: 3, ReplicaId: 3,
		Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER_INCOMING}
	type replicas = []*metapb.Replica
	return []checkCase{
		{"alone", 3, "s", 1, replicas{v(1)}, ""},
		{"a second node adds no fault tolerance", 3, "ss", 1, replicas{v(1)}, ""},
		{"a third node allows three replicas", 3, "sss", 1, replicas{v(1)},
			"add 2 add 3 wait 2 wait 3 vote 2 vote 3"},
		{"a full node is not a target", 3, "ssf", 1, replicas{v(1)}, ""},
		{"a stopping node is not a target", 3, "ssx", 1, replicas{v(1)}, ""},
		{"a suspect node is not a target", 3, "ssq", 1, replicas{v(1)}, ""},
		{"the emptiest nodes are chosen", 3, "ssss", 2, replicas{v(2)},
			"add 1 add 3 wait 1 wait 3 vote 1 vote 3"},
		{"learners left by another driver are reused", 3, "ssss", 1, replicas{v(1), l(4)},
			"add 4 add 2 wait 4 wait 2 vote 4 vote 2"},
		{"two voters grow to three", 3, "sss", 1, replicas{v(1), v(2), l(3)},
			"add 3 wait 3 vote 3"},
		{"two voters wait while the third node is suspect", 3, "ssq", 1, replicas{v(1), v(2)}, ""},
		{"two voters shrink to one without a third node", 3, "ss", 1, replicas{v(1), v(2)},
			"unvote 2 remove 2"},
		{"shrinking from two voters keeps the leader", 3, "ss", 2, replicas{v(1), v(2)},
			"unvote 1 remove 1"},
		{"two voters stop waiting for a dead third node", 3, "ssd", 1, replicas{v(1), v(2)},
			"unvote 2 remove 2"},
		{"three voters are enough", 3, "ssss", 1, replicas{v(1), v(2), v(3)}, ""},
		{"a dead node is replaced", 3, "sdss", 1, replicas{v(1), v(2), v(3)},
			"add 4 wait 4 swap 4 for 2 remove 2"},
		{"a suspect node is not replaced", 3, "sqss", 1, replicas{v(1), v(2), v(3)}, ""},
		{"no repair without a spare node", 3, "sds", 1, replicas{v(1), v(2), v(3)}, ""},
		{"four voters shrink to three", 3, "ssss", 1, replicas{v(1), v(2), v(3), v(4)},
			"unvote 4 remove 4"},
		{"four voters: the dead one is removed", 3, "sdss", 1, replicas{v(1), v(2), v(3), v(4)},
			"unvote 2 remove 2"},
		{"four voters: the suspect one is removed", 3, "ssqs", 1, replicas{v(1), v(2), v(3), v(4)},
			"unvote 3 remove 3"},
		{"a surplus learner is removed", 3, "ssss", 1, replicas{v(1), v(2), v(3), l(4)}, "remove 4"},
		{"a surplus learner on a dead node is removed", 3, "sssd", 1, replicas{v(1), v(2), v(3), l(4)}, "remove 4"},
		{"a demoted replica is removed", 3, "sdss", 1, replicas{v(1), l(2), v(3), v(4)},
			"remove 2"},
		{"a learner waits for the third node", 3, "ssq", 1, replicas{v(1), l(2)}, ""},
		{"a learner is removed when no third node can return", 3, "ssd", 1, replicas{v(1), l(2)}, "remove 2"},
		{"no commands while the leader is suspect", 3, "qss", 1, replicas{v(1), v(2)}, ""},
		{"a joint configuration is left to its leader", 3, "ssss", 1,
			replicas{v(1), v(2), incoming}, ""},
		{"five replicas on five nodes", 5, "sssss", 1, replicas{v(1), v(2), v(3)},
			"add 4 add 5 wait 4 wait 5 vote 4 vote 5"},
		{"four nodes hold only three replicas", 5, "ssss", 1, replicas{v(1), v(2), v(3)}, ""},
		{"an even replication factor is rounded down", 4, "ssss", 1,
			replicas{v(1), v(2), v(3)}, ""},
		{"replication factor one needs one replica", 1, "sss", 1, replicas{v(1)}, ""},
		{"a drained node keeps its replicas", 3, "sDss", 1, replicas{v(1), v(2), v(3)}, ""},
		{"a drained node gets no replica if another node is available", 3, "ssDs", 1, replicas{v(1)},
			"add 2 add 4 wait 2 wait 4 vote 2 vote 4"},
		{"replicas leave a decommissioning node", 3, "sLss", 1, replicas{v(1), v(2), v(3)},
			"add 4 wait 4 swap 4 for 2 remove 2"},
		{"a decommissioning leader transfers leadership first", 3, "Lsss", 1, replicas{v(1), v(2), v(3)},
			"add 4 wait 4 lead 2 swap 4 for 1 remove 1"},
		{"two decommissioning nodes: the follower moves first", 3, "LLssss", 1,
			replicas{v(1), v(2), v(3)}, "add 4 wait 4 swap 4 for 2 remove 2"},
		{"no leadership transfer target", 3, "Lqqs", 1, replicas{v(1), v(2), v(3)}, ""},
		{"a single replica moves by way of two voters", 1, "Ls", 1, replicas{v(1)},
			"add 2 wait 2 vote 2 lead 2 unvote 1 remove 1"},
		{"a replica stays if there is no target", 3, "sLs", 1, replicas{v(1), v(2), v(3)}, ""},
		{"decommissioning reuses a previous driver's learner", 3, "sLsss", 1,
			replicas{v(1), v(2), v(3), l(5)}, "add 5 wait 5 swap 5 for 2 remove 2"},
		{"a dead replica is replaced before a decommissioning one", 3, "sLdss", 1, replicas{v(1), v(2), v(3)},
			"add 4 wait 4 swap 4 for 3 remove 3"},
		{"a replica on a decommissioned node counts as lost", 3, "sGss", 1,
			replicas{v(1), v(2), v(3)}, "add 4 wait 4 swap 4 for 2 remove 2"},
		{"five voters shrink to three in one operator", 3, "sssss", 1,
			replicas{v(1), v(2), v(3), v(4), v(5)}, "unvote 5 unvote 4 remove 5 remove 4"},
		{"a lower factor sheds replicas", 1, "sss", 2, replicas{v(1), v(2), v(3)},
			"unvote 3 unvote 1 remove 3 remove 1"},
	}
}

func TestCheckerPlansFromRangeStateAlone(t *testing.T) {
	t.Parallel()
	for _, s := range checkCases() {
		c, r := situation(s.factor, s.nodes, false, s.leader, s.replicas...)
		before := fmt.Sprint(*r, c.checkQueue.Len(), c.ops.Len())
		got := ""
		if op := check(c, r).op; op != nil {
			got = brief(op)
			if op.reason == "" || op.String() == "" {
				t.Errorf("%s: no reason", s.story)
			}
		}
		if got != s.want {
			t.Errorf("%s: %q, want %q", s.story, got, s.want)
		}
		if after := fmt.Sprint(*r, c.checkQueue.Len(), c.ops.Len()); after != before {
			t.Errorf("%s: the checker modified its input", s.story)
		}
		if got != "" && r.set.health.need == needNothing {
			t.Errorf("%s: operator planned for a range that needs no repair", s.story)
		}
		verify(t, c)
	}
}

// brief abbreviates an operator's steps.
func brief(op *operator) string {
	var all []string
	for _, s := range op.steps {
		text := fmt.Sprintf("%s %d", []string{"add", "wait", "vote", "unvote", "remove", "lead",
			"swap", "split", "merge"}[s.kind], s.node)
		if s.of != 0 {
			text = fmt.Sprintf("%v:%s", s.of, text)
		}
		if s.from != 0 {
			text += fmt.Sprintf(" for %d", s.from)
		}
		all = append(all, text)
	}
	return strings.Join(all, " ")
}

// Regression class: a membership change drops the learner flag, so a learner counts toward quorum.
// Every role is checked against all subsets of failed nodes.
func TestVotersAndQuorumAgreeWithANaiveModel(t *testing.T) {
	t.Parallel()
	rng := rand.New(rand.NewPCG(11, 5))
	for range 500 {
		var replicas []*metapb.Replica
		nodes := ""
		for i := range uint64(1 + rng.IntN(6)) {
			role := metapb.ReplicaRole(rng.IntN(5))
			if i == 0 {
				role = roleVoter
			}
			replicas = append(replicas,
				&metapb.Replica{NodeId: i + 1, ReplicaId: i + 1, Role: role})
			nodes += string("sqd"[rng.IntN(3)])
		}
		c, r := situation(3, nodes, false, 1, replicas...)
		want := naiveTolerance(replicas, nodes)
		if got := int(r.set.health.tolerates); got != want {
			t.Fatalf("%v on %q: tolerates %d, want %d", replicas, nodes, got, want)
		}
		verify(t, c)
	}
}

// naiveTolerance tries all sets of further failures.
func naiveTolerance(replicas []*metapb.Replica, nodes string) int {
	serves := func(failed int) bool {
		for _, half := range [][]metapb.ReplicaRole{{0, 2}, {0, 3, 4}} {
			all, up := 0, 0
			for i, p := range replicas {
				for _, role := range half {
					if p.GetRole() == role {
						all++
						if nodes[i] == 's' && failed&(1<<i) == 0 {
							up++
						}
					}
				}
			}
			if 2*up <= all {
				return false
			}
		}
		return true
	}
	if !serves(0) {
		return 0
	}
	lowest := len(replicas)
	for failed := range 1 << len(replicas) {
		count := 0
		for i := range replicas {
			count += failed >> i & 1
		}
		if !serves(failed) {
			lowest = min(lowest, count-1)
		}
	}
	return lowest
}

func TestCommandResendInterval(t *testing.T) {
	t.Parallel()
	c, r := situation(3, "sss", false, 1, voter(1, 1))
	op := check(c, r).op
	first := op.commandFor(c, 1)
	if first.GetKind() != metapb.OrderKind_ORDER_KIND_ADD_LEARNER || first.GetNodeId() != 2 ||
		first.GetGeneration() != 1 || first.GetReason() == "" {
		t.Fatalf("%v", first)
	}
	if again := op.commandFor(c, 1); again != nil {
		t.Fatalf("sent twice: %v", again)
	}
	if other := op.commandFor(c, 2); other != nil {
		t.Fatalf("sent to a follower: %v", other)
	}
	c.now += resendAfter
	if op.commandFor(c, 1) == nil {
		t.Fatal("command was not resent")
	}
	// A new leader receives the command immediately.
	c.applyReport(2, &metapb.RangeFact{LeaderNode: 2, Term: 2, Descriptor_: r.desc})
	if op.commandFor(c, 2) == nil {
		t.Fatal("not sent to the new leader")
	}
}

// Regression classes: leadership moves during a snapshot, or to a replica that has not caught up.
func TestLeadershipStaysWhileALearnerNeedsTheLog(t *testing.T) {
	t.Parallel()
	for _, s := range []struct {
		story    string
		caughtUp bool
		silent   []uint64
		want     int
	}{
		{"the learner waits for a snapshot", false, nil, 0},
		{"the learner has caught up", true, nil, 1},
		{"the target is not responding to its leader", true, []uint64{2}, 0},
	} {
		c, r := situation(3, "sss", s.caughtUp, 1, voter(1, 1), voter(2, 2), learner(3, 3))
		r.anomalies = &anomalies{caughtUp: r.caughtUp, silent: s.silent, silentAt: c.now}
		c.nodes[1].pending.leaders = 5
		ops, _ := spreadLeaders(c, 8)
		if len(ops) != s.want {
			t.Errorf("%s: %d transfers, want %d", s.story, len(ops), s.want)
		}
	}
}

func TestLeaderBalancingConvergesFromAnyState(t *testing.T) {
	t.Parallel()
	for seed := range uint64(100) {
		rng := rand.New(rand.NewPCG(seed, 6))
		nodes := 3 + rng.IntN(5)
		letters := ""
		for range nodes {
			letters += "s"
		}
		c, _ := situation(3, letters, false, 1, voter(1, 1), voter(2, 2), voter(3, 3))
		ranges := 1 + rng.IntN(60)
		for i := range ranges {
			var replicas []*metapb.Replica
			for _, n := range rng.Perm(nodes)[:3] {
				replicas = append(replicas, voter(uint64(n+1), uint64(n+1)))
			}
			c.applyReport(1, &metapb.RangeFact{LeaderNode: replicas[rng.IntN(3)%(1+i%3)].GetNodeId(),
				Term: 1, Descriptor_: &metapb.RangeDescriptor{RangeId: uint64(100 + i),
					Start: []byte{0x22, byte(i)}, End: []byte{0x22, byte(i + 1)}, Generation: 1,
					Replicas: replicas}})
		}
		moved := 0
		for {
			c.influence()
			ops, _ := spreadLeaders(c, 8)
			if len(ops) == 0 {
				break
			}
			for _, op := range ops {
				r := c.dir.byID[op.rng]
				c.applyReport(op.steps[0].node, &metapb.RangeFact{LeaderNode: uint64(op.steps[0].node),
					Term: uint64(r.term) + 1, Descriptor_: r.desc})
			}
			if moved += len(ops); moved > 10*ranges {
				t.Fatalf("seed %d: %d moves of %d ranges", seed, moved, ranges)
			}
		}
		mean := float64(ranges+1) / float64(nodes)
		for id, n := range c.nodes {
			if got := float64(n.leads.Len()); got > mean+max(1, 0.05*mean) && helps(c, n) {
				t.Errorf("seed %d: %v leads %v of mean %v", seed, id, got, mean)
			}
		}
	}
}

// helps reports whether any transfer away from n would improve the balance.
func helps(c *cluster, n *node) (could bool) {
	n.leads.Scan(func(id ids.RangeID) bool {
		for _, p := range c.dir.byID[id].desc.GetReplicas() {
			could = could || n.leads.Len()-c.nodes[ids.NodeID(p.GetNodeId())].leads.Len() >= 2
		}
		return true
	})
	return could
}

// placed is like situation, with zones: each word in nodes is a phase letter followed by a zone.
func placed(t *testing.T, rule *metapb.Rule, nodes string, leader uint64,
	replicas ...*metapb.Replica) (*cluster, *rangeState) {
	t.Helper()
	letters := ""
	for _, word := range strings.Fields(nodes) {
		letters += word[:1]
	}
	c, _ := situation(3, letters, false, leader, replicas...)
	for i, word := range strings.Fields(nodes) {
		id := uint64(i + 1)
		c.register(&metapb.NodeDescriptor{NodeId: id, StoreId: id,
			Locality: []string{"zone=" + word[1:]}, NewestVersion: newest}, 2)
	}
	if rule == nil {
		rule = &metapb.Rule{Name: "all", Replicas: 3}
	}
	set, faults := rules.New(&metapb.RuleSet{Version: 1, Rules: []*metapb.Rule{rule}})
	if len(faults) > 0 {
		t.Fatal(faults)
	}
	c.setRules(set)
	for c.sweepSome(); c.sweep.running; c.sweepSome() {
	}
	c.influence()
	return c, c.dir.byID[7]
}

func (c *cluster) planned(r *rangeState) string {
	if op := check(c, r).op; op != nil {
		return brief(op)
	}
	return ""
}

// voting returns voters on the given nodes.
func voting(nodes ...uint64) (all []*metapb.Replica) {
	for _, n := range nodes {
		all = append(all, voter(n, n))
	}
	return all
}

func TestShrinkKeepsBestVoters(t *testing.T) {
	t.Parallel()
	forbidB := &metapb.Rule{Name: "all", Replicas: 3, Forbid: []string{"zone=b"}}
	one := &metapb.Rule{Name: "all", Replicas: 1, Require: []string{"zone=c"}}
	for _, s := range []struct {
		story  string
		rule   *metapb.Rule
		nodes  string
		leader uint64
		voters []uint64
		want   string
	}{
		{"a flapping node that is alone in its zone keeps its replica", nil, "sa sa sb qc", 1,
			[]uint64{1, 2, 3, 4}, "unvote 2 remove 2"},
		{"a decommissioning voter stays if its zone has a replacement", nil,
			"sa sa sb Lc sc", 1, []uint64{1, 2, 3, 4}, "unvote 2 remove 2"},
		{"a decommissioning voter is removed if its zone has no replacement", nil, "sa sa sb Lc", 1,
			[]uint64{1, 2, 3, 4}, "unvote 4 remove 4"},
		{"a dead voter is removed even if it is alone in its zone", nil, "sa sa sb dc", 1,
			[]uint64{1, 2, 3, 4}, "unvote 4 remove 4"},
		{"a leader in a forbidden zone transfers leadership", forbidB,
			"sb sa sc sd", 1, []uint64{1, 2, 3, 4}, "lead 2 unvote 1 remove 1"},
		{"the only allowed replica stays when shrinking to one", one, "sa sb sc", 1,
			[]uint64{1, 2, 3}, "lead 3 unvote 2 unvote 1 remove 2 remove 1"},
		{"shrinking waits if the only allowed replica is suspect", one, "sa sb qc", 1, []uint64{1, 2, 3}, ""},
		{"shrinking proceeds if the only allowed replica is dead", one, "sa sb dc", 1, []uint64{1, 2, 3},
			"unvote 3 unvote 2 remove 3 remove 2"},
		{"five voters: the suspect one is removed first", nil, "sa sb qc sd se", 1, []uint64{1, 2, 3, 4, 5},
			"unvote 3 unvote 5 remove 3 remove 5"},
		{"five voters: none is demoted while one that must stay is suspect", nil,
			"sa sa sb sb qc", 1, []uint64{1, 2, 3, 4, 5}, ""},
	} {
		c, r := placed(t, s.rule, s.nodes, s.leader, voting(s.voters...)...)
		if got := c.planned(r); got != s.want {
			t.Errorf("%s: %q, want %q", s.story, got, s.want)
		}
		if s.want == "" && check(c, r).why == "" {
			t.Errorf("%s: no reason", s.story)
		}
		verify(t, c)
	}
}

func TestDrainingNodeIsTargetOfLastResort(t *testing.T) {
	t.Parallel()
	l := func(n uint64) *metapb.Replica { return learner(n, n) }
	for _, s := range []struct {
		story    string
		nodes    string
		replicas []*metapb.Replica
		want     string
	}{
		{"single replica, one of three nodes is draining", "sa sb Dc", voting(1),
			"add 2 add 3 wait 2 wait 3 vote 2 vote 3"},
		{"another node is available", "sa sb Dc sd", voting(1), "add 2 add 4 wait 2 wait 4 vote 2 vote 4"},
		{"the other node is suspect, but a single replica is at risk", "sa sb Dc qd", voting(1),
			"add 2 add 3 wait 2 wait 3 vote 2 vote 3"},
		{"a learner on a draining node is promoted if needed", "sa sb Dc",
			append(voting(1, 2), l(3)), "add 3 wait 3 vote 3"},
		{"a learner on a draining node is removed if not needed", "sa sb Dc sd", append(voting(1, 2, 4), l(3)), "remove 3"},
		{"the learner is removed even while a fourth node is suspect", "sa sb Dc qd sb", append(voting(1, 2, 5), l(3)),
			"remove 3"},
		{"a learner on a decommissioning node is always removed", "sa sb Lc qd",
			append(voting(1, 2), l(3)), "remove 3"},
		{"a dead replica moves to a draining node as a last resort", "sa sb dc Dd", voting(1, 2, 3),
			"add 4 wait 4 swap 4 for 3 remove 3"},
		{"a full node is not a target: two voters shrink to one", "sa sb fc", voting(1, 2),
			"unvote 2 remove 2"},
		{"a replica that is not at risk waits", "sa sb Lc Dd", voting(1, 2, 3), ""},
	} {
		c, r := placed(t, nil, s.nodes, 1, s.replicas...)
		if got := c.planned(r); got != s.want {
			t.Errorf("%s: %q, want %q", s.story, got, s.want)
		}
		verify(t, c)
	}
}

func TestNonUrgentMovesWaitForSuspectZone(t *testing.T) {
	t.Parallel()
	five := &metapb.Rule{Name: "all", Replicas: 5}
	for _, s := range []struct {
		story  string
		rule   *metapb.Rule
		nodes  string
		voters []uint64
		want   string
	}{
		{"a replica on a decommissioning node waits", nil, "sa sb Lc qc sa", []uint64{1, 2, 3}, ""},
		{"its zone is dead", nil, "sa sb Lc dc sa", []uint64{1, 2, 3},
			"add 5 wait 5 swap 5 for 3 remove 3"},
		{"its zone has another node", nil, "sa sb Lc sc sa", []uint64{1, 2, 3},
			"add 4 wait 4 swap 4 for 3 remove 3"},
		{"a lost replica does not wait", nil, "sa sb dc qc sa", []uint64{1, 2, 3},
			"add 5 wait 5 swap 5 for 3 remove 3"},
		{"three replicas become five", five, "sa sb sc sa sa qb", []uint64{1, 2, 3}, ""},
		{"one replica becomes three immediately", nil, "sa sa sa qb qc", []uint64{1},
			"add 2 add 3 wait 2 wait 3 vote 2 vote 3"},
	} {
		c, r := placed(t, s.rule, s.nodes, 1, voting(s.voters...)...)
		if got := c.planned(r); got != s.want {
			t.Errorf("%s: %q, want %q", s.story, got, s.want)
		}
		if s.want == "" && c.whyNotMoving(r, true) != "it is waiting for nodes that are unresponsive or starting" {
			t.Errorf("%s: %q", s.story, c.whyNotMoving(r, true))
		}
		verify(t, c)
	}
}

func TestIsolationPrefersMissingReplicaToZoneMajority(t *testing.T) {
	t.Parallel()
	three := &metapb.Rule{Name: "strict", Replicas: 3, Isolation: "zone"}
	five := &metapb.Rule{Name: "strict", Replicas: 5, Isolation: "zone"}
	for _, s := range []struct {
		story  string
		rule   *metapb.Rule
		nodes  string
		voters []uint64
		want   string
		why    string
	}{
		{"a zone is dead", three, "sa sb dc sa sb", []uint64{1, 2, 3}, "",
			"n4: zone=a already has as many replicas as rule strict allows per zone"},
		{"one node in the zone is live", three, "sa sb dc sa sc", []uint64{1, 2, 3},
			"add 5 wait 5 swap 5 for 3 remove 3", ""},
		{"one replica cannot become three in two zones", three, "sa sb sa sb dc", []uint64{1}, "",
			"one more replica would make the count even, which adds no fault tolerance"},
		{"two voters in two zones shrink to one", three, "sa sb sa sb dc", []uint64{1, 2},
			"unvote 2 remove 2", ""},
		{"five replicas allow two per zone", five, "sa sb sc sa sb sc sa", []uint64{1, 2, 3},
			"add 4 add 5 wait 4 wait 5 vote 4 vote 5", ""},
		{"shrinking from five voters avoids a zone majority if possible", three,
			"sa sb dc sa sb", []uint64{1, 2, 3, 4, 5}, "", "is not responding"},
		{"five replicas do not allow three per zone", five, "sa sb sc sa sa sa dc", []uint64{1, 2, 3, 4, 7}, "",
			"n5: zone=a already has as many replicas as rule strict allows per zone"},
	} {
		c, r := placed(t, s.rule, s.nodes, 1, voting(s.voters...)...)
		if got := c.planned(r); got != s.want {
			t.Errorf("%s: %q, want %q", s.story, got, s.want)
		}
		if why := c.whyNotMoving(r, true); !strings.Contains(why, s.why) {
			t.Errorf("%s: %q", s.story, why)
		}
		verify(t, c)
	}
}

// Regression class: a step that was safe when planned is sent after the nodes have changed.
func TestUnsafeVoterChangeIsDeferred(t *testing.T) {
	t.Parallel()
	swapFor2 := step{kind: swap, node: 4, from: 2}
	for _, s := range []struct {
		story string
		nodes string
		step  step
		goes  bool
	}{
		{"all live", "ssss", swapFor2, true},
		{"the new voter is suspect", "sssq", swapFor2, false},
		{"the new and old voters are both suspect", "sqsq", swapFor2, true},
		{"the old voter is dead", "sdss", swapFor2, true},
		{"an unrelated voter is suspect", "ssqs", swapFor2, true},
		{"a suspect learner is not promoted", "sssq", step{kind: promote, node: 4}, false},
		{"three voters never become two", "ssss", step{kind: demote, node: 2}, false},
	} {
		replicas := append(voting(1, 2, 3), learner(4, 4))
		c, r := situation(3, s.nodes, true, 1, replicas...)
		if got := s.step.command(c, r, "why") != nil; got != s.goes {
			t.Errorf("%s: command sent: %v", s.story, got)
		}
	}
	// A one-replica rule has no spare voter to protect.
	c, r := situation(1, "sss", true, 1, voting(1, 2, 3)...)
	if (step{kind: demote, node: 2}).command(c, r, "why") == nil {
		t.Error("surplus replicas were kept")
	}
}

func TestDeferredChangeTimesOutWithReason(t *testing.T) {
	t.Parallel()
	c, r := situation(3, "ssss", true, 1, append(voting(1, 2, 3), learner(4, 4))...)
	op := newOperator(r, kindBytes, "why", step{kind: swap, node: 4, from: 2})
	c.addOperator(op)
	n := c.nodes[4]
	n.lastReport = c.now - 10*time.Second
	c.updatePhase(n)
	if o := op.commandFor(c, 1); o != nil {
		t.Fatalf("ordered: %v", o)
	}
	// not quite unresponsive for long enough to fail the step
	n.lastReport = c.now + changeTimeout - 10*time.Second
	c.now += changeTimeout + time.Second
	c.updatePhase(n)
	if result, why := op.advance(c); result != failed ||
		why != "step \"swap in n4 for n2\" timed out after 30 s: only 2 of 3 voters would be responsive" {
		t.Fatalf("%v %q", result, why)
	}
}

func TestOperatorCancelledWhenZoneReturns(t *testing.T) {
	t.Parallel()
	c, r := placed(t, nil, "sa sb Lc dc sa", 1, voting(1, 2, 3)...)
	op := check(c, r).op
	if op == nil || brief(op) != "add 5 wait 5 swap 5 for 3 remove 3" {
		t.Fatalf("%v", op)
	}
	c.addOperator(op)
	if result, why := op.advance(c); result != running {
		t.Fatalf("%v %s", result, why)
	}
	n := c.nodes[4]
	n.lastReport = c.now
	c.updatePhase(n)
	if result, why := op.advance(c); result != cancelled ||
		why != "n4 (zone=c) is back and gives better diversity than n5" {
		t.Fatalf("%v %q", result, why)
	}
	// The replacement of a replica in the recovered zone is cancelled too.
	c, r = placed(t, nil, "sa sb dc sa", 1, voting(1, 2, 3)...)
	op = check(c, r).op
	c.addOperator(op)
	c.nodes[3].lastReport = c.now
	c.updatePhase(c.nodes[3])
	if result, why := op.advance(c); result != cancelled ||
		why != "n3 (zone=c) is back and gives better diversity than n4" {
		t.Fatalf("%v %q", result, why)
	}
	// It is cancelled even if another replica is lost.
	c, r = placed(t, nil, "sa db dc sa sb", 1, voting(1, 2, 3)...)
	op = newOperator(r, kindRepair, "why", c.moveSteps(r, 3, 4)...)
	op.blame = 3
	c.addOperator(op)
	c.nodes[3].lastReport = c.now
	c.updatePhase(c.nodes[3])
	if result, why := op.advance(c); result != cancelled {
		t.Fatalf("%v %q", result, why)
	}
	// The replacement of a lost replica is not cancelled, since waiting would risk losing another
	// replica.
	c, r = placed(t, nil, "sa sb dc dc sa", 1, voting(1, 2, 3)...)
	op = check(c, r).op
	c.addOperator(op)
	n = c.nodes[4]
	n.lastReport = c.now
	c.updatePhase(n)
	if result, why := op.advance(c); result != running {
		t.Fatalf("%v %s", result, why)
	}
}

func TestMergeAndRelocatePreserveDiversity(t *testing.T) {
	t.Parallel()
	c, r := placed(t, nil, "sa sb sc sa", 1, voting(1, 2, 3)...)
	rangeReport := func(id uint64, start, end byte, replicas []*metapb.Replica) *rangeState {
		return c.applyReport(1, &metapb.RangeFact{LeaderNode: 1, Term: 1, Stats: &metapb.RangeStats{},
			Descriptor_: &metapb.RangeDescriptor{RangeId: id, Start: []byte{start},
				End: []byte{end}, Generation: 1, Replicas: replicas}})
	}
	crowd := rangeReport(8, 0x21, 0x22, voting(1, 2, 4))
	if why := c.unmergeable(crowd, rangeReport(9, 0x22, 0x23, voting(1, 2, 3))); why !=
		"the replicas of r8 are less diverse than those of r9" {
		t.Errorf("merge: %q", why)
	}
	_, err := c.relocateTarget(r, []uint64{1, 4, 2})
	if err == nil || !strings.Contains(err.Error(), "n1 is in zone=a and n4 is in zone=a") {
		t.Errorf("relocate: %v", err)
	}
	if _, err := c.relocateTarget(crowd, []uint64{1, 4, 2}); err != nil {
		t.Errorf("replicas already in place: %v", err)
	}
	c.nodes[3].lastReport = 0 // with the third zone down, no better target exists
	c.updatePhase(c.nodes[3])
	if _, err := c.relocateTarget(r, []uint64{1, 4, 2}); err != nil {
		t.Errorf("with two zones: %v", err)
	}
}

// When a node with many replicas dies, the repair work must be spread over several Steps.
func TestRepairsPerStepAreBounded(t *testing.T) {
	t.Parallel()
	const nodes, ranges, now = 700, 600, time.Hour
	d := NewDriver(Config{Self: 1, ClusterID: 7, KV: newMemKV()})
	d.SetActive(true, now)
	c := d.cluster
	reports := make([]*metapb.NodeReport, nodes)
	for i := range reports {
		desc := &metapb.NodeDescriptor{NodeId: uint64(i + 1), StoreId: uint64(i + 1), NewestVersion: newest}
		c.register(desc, 1)
		reports[i] = &metapb.NodeReport{Node: desc, Full: true}
	}
	for i := range uint64(ranges) {
		reports[i].Facts = append(reports[i].Facts, &metapb.RangeFact{LeaderNode: i + 1, Term: 1,
			Descriptor_: &metapb.RangeDescriptor{RangeId: i + 2, Start: []byte{0x20, byte(i >> 8), byte(i)},
				End:        []byte{0x20, byte((i + 1) >> 8), byte(i + 1)},
				Generation: 1, Replicas: voting(i+1, (i+1)%ranges+1, nodes)}})
	}
	for _, r := range reports {
		d.Report(now, r)
	}
	dead := c.nodes[nodes]
	dead.lastReport = 0
	c.updatePhase(dead)
	c.countAble()
	for _, want := range []int{maxBegun, 2 * maxBegun, ranges} {
		d.Step(now)
		if got := int(d.counts.begun[kindRepair]); got != want {
			t.Fatalf("%d repairs started, want %d", got, want)
		}
	}
	verify(t, c)
}

func TestTheBackoffAfterAFailureDoesNotKeepALearnerOnASilentNode(t *testing.T) {
	t.Parallel()
	v := func(n uint64) *metapb.Replica { return voter(n, n) }
	full := []*metapb.Replica{v(1), v(2), v(3), learner(4, 4)}
	for _, s := range []checkCase{
		{"the learner's node is suspect", 3, "sssq", 1, full, "remove 4"},
		{"the learner's node is live", 3, "ssss", 1, full, ""},
		{"the range lacks voters", 3, "ssdq", 1, full, ""},
		{"a new attempt waits", 3, "ssdqs", 1, full, ""},
	} {
		c, r := situation(s.factor, s.nodes, false, s.leader, s.replicas...)
		r.failures, r.avoid = 1, 4
		c.startCooldown(r, time.Minute)
		got := ""
		if op := check(c, r).op; op != nil {
			got = brief(op)
		}
		if got != s.want {
			t.Errorf("%s: %q, want %q", s.story, got, s.want)
		}
	}
}
