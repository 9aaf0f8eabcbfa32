package multiraft

import (
	"fmt"
	"testing"
	"time"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
)

func TestQuiescentGroupsAreSilent(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	for r := ids.RangeID(1); r <= 20; r++ {
		l.bootstrap(r, 1, 2, 3)
	}
	l.pass(3 * time.Second)
	if !l.quiescent() {
		t.Fatal("groups are not quiescent after three idle seconds")
	}
	claim, ticked := 0, uint64(0)
	l.drop = func(_, _ ids.NodeID, m *Message) bool { claim++; return false }
	for _, id := range l.order {
		ticked -= l.nodes[id].host.Metrics().Ticks
	}
	l.pass(time.Minute)
	for _, id := range l.order {
		ticked += l.nodes[id].host.Metrics().Ticks
	}
	if claim != 0 || ticked != 0 {
		t.Fatalf("%d messages and %d group ticks in an idle minute", claim, ticked)
	}
	for r := ids.RangeID(1); r <= 20; r++ {
		if held := l.holders(r); len(held) != 1 {
			t.Fatalf("range %d: lease held by %v", r, held)
		}
	}
}

func TestQuiescentLeaderWakesForAProposalAndStaysLeader(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	l.bootstrap(7, 1, 2, 3)
	m := l.lead(7, 1)
	term := m.status().Term
	for i := range 40 {
		// Vary the pauses, so that Raft's quorum check happens at different points.
		l.pass(time.Duration(1000+70*i) * time.Millisecond)
		if !l.put(m, fmt.Sprint("entry ", i)) {
			t.Fatalf("entry %d was not applied", i)
		}
	}
	l.pass(time.Second)
	if st := m.status(); st.Term != term || !l.quiescent() {
		t.Fatalf("term %d became %+v, quiescent %v", term, st, l.quiescent())
	}
	l.agree(7, 1, 2, 3)
}

func TestFollowersLearnTheLastCommitBeforeQuiescence(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	l.bootstrap(7, 1, 2, 3)
	m := l.lead(7, 1)
	lost := 0
	l.drop = func(_, to ids.NodeID, msg *Message) bool {
		// The message that carries the commit index is lost four times.
		r := msg.Raft
		if r != nil && to == 3 && len(r.GetEntries()) == 0 && lost < 4 &&
			r.GetType() == raftpb.MsgApp {
			lost++
			return true
		}
		return false
	}
	l.put(m, "last words")
	l.pass(2 * time.Second)
	if !l.quiescent() || l.nodes[3].machines[7].index != m.index {
		t.Fatalf("quiescent %v, node 3 has applied %d of %d",
			l.quiescent(), l.nodes[3].machines[7].index, m.index)
	}
}

func TestRestartedFollowerRelearnsItsLeader(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	l.bootstrap(7, 1, 2, 3)
	m := l.lead(7, 1)
	term := m.status().Term
	for i := range 5 {
		l.put(m, fmt.Sprint("entry ", i))
	}
	l.pass(time.Second)
	l.nodes[3].crash()
	l.pass(time.Second)
	l.put(m, "while it was down")
	l.pass(time.Second)
	if !l.quiescent() {
		t.Fatal("a dead follower keeps the leader from quiescing")
	}
	l.nodes[3].restart()
	l.pass(2 * time.Second)
	if !l.quiescent() || l.nodes[3].machines[7].index != m.index || m.status().Term != term {
		t.Fatalf("quiescent %v, node 3 at %d of %d, term %d then %d", l.quiescent(),
			l.nodes[3].machines[7].index, m.index, term, m.status().Term)
	}
}

func TestGroupsOfADeadNodeElectInTurnAndOnce(t *testing.T) {
	t.Parallel()
	const groups = 60
	l := newLeases(t, 3, nil)
	for r := ids.RangeID(1); r <= groups; r++ {
		l.bootstrap(r, 1, 2, 3)
		l.lead(r, 1)
	}
	l.pass(time.Second)
	before := l.nodes[2].host.Metrics().Campaigns + l.nodes[3].host.Metrics().Campaigns
	l.nodes[1].crash()
	l.pass(320 * time.Millisecond)
	led := map[ids.NodeID]int{}
	for r := ids.RangeID(1); r <= groups; r++ {
		held := l.holders(r)
		if len(held) != 1 {
			t.Fatalf("range %d: lease held by %v 320 ms after its leader's node fell silent", r, held)
		}
		led[held[0]]++
	}
	campaigns := l.nodes[2].host.Metrics().Campaigns + l.nodes[3].host.Metrics().Campaigns - before
	if campaigns > groups+groups/5 {
		t.Errorf("%d campaigns for %d groups", campaigns, groups)
	}
	if led[2] < groups/4 || led[3] < groups/4 {
		t.Errorf("the survivors lead %v", led)
	}
}

func TestVoteThatCameTooEarlyIsStepped(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	l.bootstrap(7, 1, 2, 3)
	l.lead(7, 1)
	l.pass(time.Second)
	l.nodes[1].crash()
	// Node 2 learns of node 1's failure immediately, while node 3 waits for its promise to end.
	// Node 2 must not have to repeat its vote request an election timeout later.
	l.isolate()
	two := l.nodes[2]
	l.tables[2].HandleRequest(1, nodelease.Request{
		Incarnation: 1000, Sequence: 1, Duration: nodelease.DefaultDuration,
	})
	two.machines[7].do(two.machines[7].g.leaderLost)
	l.runUntilIdle()
	l.pass(300 * time.Millisecond)
	if held := l.holders(7); len(held) != 1 {
		t.Fatalf("lease held by %v", held)
	}
}

func TestCutOffLeaderStepsDownAndItsLeaseEndsBeforeTheNextBegins(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 5, nil)
	l.bootstrap(7, 1, 2, 3, 4, 5)
	m := l.lead(7, 1)
	l.pass(time.Second)
	l.isolate(1, 2)
	for range 60 {
		l.pass(10 * time.Millisecond)
		if held := l.holders(7); len(held) > 1 {
			t.Fatalf("lease held by %v", held)
		}
	}
	if held := l.holders(7); len(held) != 1 || held[0] <= 2 {
		t.Fatalf("lease held by %v", held)
	}
	l.pass(3 * time.Second)
	if m.status().IsLeader {
		t.Fatal("the old leader did not step down")
	}
	l.heal()
	l.pass(3 * time.Second)
	if !l.quiescent() || len(l.holders(7)) != 1 {
		t.Fatalf("quiescent %v, lease held by %v", l.quiescent(), l.holders(7))
	}
}

func TestQueryingAVanishedLeaderReleasesTheFollower(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	l.bootstrap(7, 1, 2, 3)
	l.bootstrap(8, 1, 2, 3)
	l.lead(8, 1)
	l.lead(7, 1)
	l.pass(time.Second)
	l.drop = func(_, _ ids.NodeID, msg *Message) bool { return msg.Left.Term != 0 }
	l.nodes[1].host.RemoveGroup(7, nil)
	l.nodes[1].poll()
	delete(l.nodes[1].machines, 7)
	l.drop = nil
	l.pass(4 * time.Second)
	if held := l.holders(7); len(held) != 1 || held[0] == 1 {
		t.Fatalf("lease held by %v", held)
	}
}

func TestWholeClusterRestartsAndLeadsAgain(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	for r := ids.RangeID(1); r <= 10; r++ {
		l.bootstrap(r, 1, 2, 3)
		l.leader(r)
	}
	for _, id := range l.order {
		l.nodes[id].crash()
	}
	for _, id := range l.order {
		l.nodes[id].restart()
	}
	l.pass(1500 * time.Millisecond)
	for r := ids.RangeID(1); r <= 10; r++ {
		if held := l.holders(r); len(held) != 1 {
			t.Errorf("range %d: lease held by %v", r, held)
		}
	}
}

// Ticks for every queued group would make the time of a restart quadratic in the number of groups.
func TestGroupsAreNotTickedWhileTheyWaitForAnElection(t *testing.T) {
	t.Parallel()
	const groups = 10 * quietElections
	l := newLeases(t, 3, func(c *Config) { c.Workers = 1 })
	l.drop = func(_, _ ids.NodeID, _ *Message) bool { return true } // elections keep their slots
	for r := ids.RangeID(1); r <= groups; r++ {
		l.bootstrap(r, 1, 2, 3)
	}
	l.pass(4 * time.Second)
	if awake := l.nodes[1].host.Metrics().Awake; awake > 2*quietElections {
		t.Errorf("%d of %d groups are awake, with %d elections at a time", awake, groups, quietElections)
	}
	l.heal()
	l.pass(4 * time.Second)
	for r := ids.RangeID(1); r <= groups; r++ {
		if held := l.holders(r); len(held) != 1 {
			t.Fatalf("range %d: lease held by %v", r, held)
		}
	}
}

// If the digests of quiescent nodes differed, they would query each other forever.
func TestDigestsAgreeWhenQuiescent(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 4, nil)
	for r := ids.RangeID(1); r <= 12; r++ {
		l.bootstrap(r, 1, 2, 3)
		l.lead(r, ids.NodeID(1+r%3))
	}
	l.nodes[2].crash()
	l.pass(time.Second)
	l.nodes[2].restart()
	for r := ids.RangeID(1); r <= 12; r++ {
		m := l.leader(r)
		if r%2 == 0 {
			m.do(func() { m.g.TransferLeader(ids.ReplicaID(1 + (m.n.id)%3)) })
		}
	}
	l.pass(5 * time.Second)
	for _, id := range l.order {
		for _, st := range l.tables[id].Status() {
			if st.Mismatches > 0 {
				t.Errorf("digests of nodes %d and %v differed %d times", id, st.Node, st.Mismatches)
			}
		}
	}
	if !l.quiescent() {
		t.Error("groups are not quiescent")
	}
}

// A partitioned node steps down within two election timeouts after its support lapses, however many
// groups it leads.
func TestLeadersThatAreCutOffStepDownInTime(t *testing.T) {
	t.Parallel()
	const groups = 2 * waitersPerTick
	l := manyQuiescent(t, groups)
	l.isolate(1)
	began := l.now
	for left := groups; left > 0 && l.now-began < time.Minute; {
		l.pass(time.Second)
		left = 0
		for r := ids.RangeID(1); r <= groups; r++ {
			if l.nodes[1].machines[r].status().IsLeader {
				left++
			}
		}
	}
	if took := l.now - began; took > 3*time.Second {
		t.Errorf("the last leader stepped down after %v", took)
	}
}

// A node that can send but not receive keeps requesting support, and so binds its followers. Only
// stepping down frees them, and client requests cannot speed that up.
func TestGroupsOfADeafNodeElectInTime(t *testing.T) {
	t.Parallel()
	const groups = 2 * waitersPerTick
	l := manyQuiescent(t, groups)
	l.drop = func(_, to ids.NodeID, _ *Message) bool { return to == 1 }
	l.cut = func(from, to ids.NodeID) bool {
		if from == 1 { // the request arrives, the grant does not
			if req, ok := l.tables[1].Request(to); ok {
				l.tables[to].HandleRequest(1, req)
			}
		}
		return from == 1 || to == 1
	}
	began := l.now
	for len(l.holders(7)) != 1 || l.holders(7)[0] == 1 {
		if l.now-began > time.Minute {
			t.Fatal("no other leader")
		}
		l.nodes[2].machines[7].g.PrioritizeElection()
		l.nodes[3].machines[7].g.PrioritizeElection()
		l.pass(100 * time.Millisecond)
	}
	if took := l.now - began; took > 3*time.Second {
		t.Errorf("a new leader was elected after %v", took)
	}
}

// A node that has just started, or is lagging, grants support before its groups respond. The
// traffic sent to it must not grow with the number of waiting leaders.
func TestLeadersThatWaitForASlowNodeDoNotFloodIt(t *testing.T) {
	t.Parallel()
	const groups, ticks = 2 * waitersPerTick, 20
	l := manyQuiescent(t, groups)
	l.nodes[3].crash()
	l.pass(time.Second)
	sent := map[ids.RangeID]int{}
	l.drop = func(from, to ids.NodeID, m *Message) bool {
		if from == 1 && to == 3 {
			sent[m.Range]++
		}
		return to == 3 || from == 3
	}
	l.nodes[3].restart()
	l.pass(time.Second)
	clear(sent)
	l.pass(ticks * defaultTickInterval)
	all := 0
	for _, n := range sent {
		all += n
	}
	if len(sent) != groups || all > ticks*waitersPerTick/heartbeatTicks {
		t.Errorf("in %d ticks %d of %d leaders sent %d messages", ticks, len(sent), groups, all)
	}
	if !l.put(l.leader(groups), "beside it") {
		t.Error("a write is blocked by the waiting leaders")
	}
	l.heal()
	if l.pass(5 * time.Second); !l.quiescent() {
		t.Error("groups do not quiesce once the node responds")
	}
}

// These tests drop notifications. A group must still wake, find its leader, or truncate its log.

// Support lapses and resumes under the same promise before Expire notices. A leader that checks in
// between must not treat the follower as dead and quiesce without it, since nothing would wake it
// again.
func TestLapseMissedByExpireDoesNotStrandAFollower(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	l.bootstrap(7, 1, 2, 3)
	m := l.lead(7, 1)
	l.pass(2 * time.Second)
	if !l.quiescent() {
		t.Fatal("not quiescent")
	}
	l.isolate(3)
	l.put(m, "missed by 3")
	until := l.tables[1].Peer(3).View().Until
	// Like pass, but node 1's Expire is a few milliseconds late.
	for l.now < until+10*time.Millisecond {
		l.now += 10 * time.Millisecond
		if l.now%(50*time.Millisecond) == 0 {
			l.beat()
		}
		for _, id := range l.order {
			if id != 1 || l.now < until {
				l.tables[id].Expire(0)
			}
			l.nodes[id].host.Tick()
		}
		l.runUntilIdle()
	}
	epoch := l.tables[1].Peer(3).View().Epoch
	l.heal()
	l.beat() // node 1's next request is granted
	if got := l.tables[1].Peer(3).View(); got.Epoch != epoch {
		t.Fatalf("node 3 had withdrawn: epoch %v, now %v", epoch, got.Epoch)
	}
	l.tables[1].Expire(0)
	l.runUntilIdle()
	l.pass(5 * time.Second)
	if got := l.nodes[3].machines[7]; got.index != m.index {
		t.Fatalf("node 3 has applied %d of %d; quiescent: %v", got.index, m.index, l.quiescent())
	}
}

// A halted follower acknowledges nothing while its leader counts its ack, so the digests differ
// forever and no query resolves it. That must not keep all groups on the two nodes awake.
func TestHaltedFollowerDoesNotPreventQuiescence(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	const groups = 50
	for r := ids.RangeID(1); r <= groups; r++ {
		l.bootstrap(r, 1, 2, 3)
		l.lead(r, 1)
	}
	l.pass(3 * time.Second)
	h := l.nodes[3].machines[1]
	h.do(func() { h.g.halt("test", fmt.Errorf("boom")) })
	l.pass(10 * time.Second)
	claim := 0
	l.drop = func(_, _ ids.NodeID, _ *Message) bool { claim++; return false }
	l.pass(time.Minute)
	if claim > 12*groups { // three queries per group, plus the resulting messages
		t.Fatalf("%d messages from %d groups in an idle minute", claim, groups)
	}
}

// A departure notice is lost while another group's leadership moves back and forth between the same
// nodes, so the digests keep changing.
func TestLostDepartureIsQueriedWhileDigestsChange(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, nil)
	for r := ids.RangeID(7); r <= 9; r++ {
		l.bootstrap(r, 1, 2, 3)
	}
	l.lead(9, 1)
	l.lead(8, 1)
	m := l.lead(7, 1)
	l.pass(time.Second)
	l.drop = func(_, _ ids.NodeID, msg *Message) bool { return msg.Left.Term != 0 }
	m.do(func() { m.g.halt("test", ErrStopped) })
	l.drop = nil
	for i := range 20 {
		from := l.nodes[ids.NodeID(1+i%2)].machines[8]
		from.do(func() { from.g.TransferLeader(ids.ReplicaID(2 - i%2)) })
		l.pass(400 * time.Millisecond)
		if len(l.holders(7)) == 1 {
			return
		}
	}
	t.Fatalf("no leader of range 7 for 8 s; mismatches reported: %d and %d",
		l.tables[2].Status()[0].Mismatches, l.tables[3].Status()[0].Mismatches)
}

// A follower's node is dead, and the group quiesces between writes. The follower's silence still
// counts, and the log is truncated.
func TestLogIsTruncatedWhenTheGroupQuiescesBetweenWrites(t *testing.T) {
	t.Parallel()
	for _, every := range []time.Duration{0, 200 * time.Millisecond, 5 * time.Second} {
		l := newLeases(t, 3, nil)
		l.bootstrap(7, 1, 2, 3)
		m := l.lead(7, 1)
		l.pass(2 * time.Second)
		first := m.status().FirstIndex
		l.nodes[3].crash()
		l.pass(10 * time.Second)
		for i := range 300 {
			if !l.put(m, fmt.Sprint("entry ", i)) {
				t.Fatal("not applied")
			}
			l.pass(every)
		}
		if st := m.status(); st.FirstIndex == first {
			t.Errorf("a write every %v: the log still holds %d to %d", every, st.FirstIndex, st.LastIndex)
		}
	}
}

// A learner missed its removal, the only other replica it knew was also removed, and the range was
// merged away on a third node, which may share no group with the learner's.
func TestLearnerWithoutPeersQueriesAllNodes(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 3, func(cfg *Config) { // the learner's node shares no other group with the other nodes
		cfg.Nodes = func() []ids.NodeID { return []ids.NodeID{1, 2, 3} }
	})
	l.bootstrap(7, 1, 2, 3)
	l.pass(time.Second)
	for _, n := range []ids.NodeID{1, 3} {
		l.nodes[n].host.RemoveGroup(7, nil)
	}
	l.nodes[3].host.cfg.Gone = func(r ids.RangeID, _ ids.ReplicaID) (ids.ReplicaID, bool) {
		return ids.EveryReplica, r == 7
	}
	var notified ids.ReplicaID
	l.nodes[2].host.cfg.OnGone = func(r ids.RangeID, next ids.ReplicaID) {
		if r == 7 {
			notified = next
		}
	}
	m := l.nodes[2].machines[7]
	m.do(func() {
		self := uint64(m.g.cfg.Replica)
		m.g.conf = &raftpb.ConfState{Voters: []uint64{self + 1}, Learners: []uint64{self}}
		m.g.SetPeers(map[ids.ReplicaID]ids.NodeID{m.g.cfg.Replica: 2, m.g.cfg.Replica + 1: 1})
	})
	l.pass(queryAllTicks * 150 * time.Millisecond)
	if notified != ids.EveryReplica {
		t.Fatalf("reported %v", notified)
	}
}

// Two replicas have missed that their range moved off all the nodes they know. They are not a
// majority, but keep exchanging messages. They must still query all nodes.
func TestRemovedReplicasThatReachEachOtherQueryAllNodes(t *testing.T) {
	t.Parallel()
	l := newLeases(t, 6, func(cfg *Config) {
		cfg.Nodes = func() []ids.NodeID { return []ids.NodeID{1, 2, 3, 4, 5, 6} }
	})
	l.bootstrap(7, 1, 2, 3, 4, 5, 6)
	l.lead(7, 3)
	for _, n := range []ids.NodeID{3, 4, 5, 6} {
		l.nodes[n].host.RemoveGroup(7, nil)
	}
	l.nodes[6].host.cfg.Gone = func(r ids.RangeID, _ ids.ReplicaID) (ids.ReplicaID, bool) {
		return ids.EveryReplica, r == 7
	}
	notified := map[ids.NodeID]bool{}
	for _, n := range []ids.NodeID{1, 2} {
		l.nodes[n].host.cfg.OnGone = func(r ids.RangeID, _ ids.ReplicaID) { notified[n] = r == 7 }
		m := l.nodes[n].machines[7]
		m.do(func() { // they know nothing of node 6
			m.g.SetPeers(map[ids.ReplicaID]ids.NodeID{1: 1, 2: 2, 3: 3, 4: 4, 5: 5})
		})
	}
	l.pass(queryAllTicks * 150 * time.Millisecond)
	if !notified[1] || !notified[2] {
		t.Fatalf("reported %v", notified)
	}
}

// A node returns after its ranges have moved to other copysets, so none of the replicas that it
// knows is left. Each of its replicas must query all nodes, also while it waits for an election.
func TestManyRemovedVotersQueryAllNodes(t *testing.T) {
	t.Parallel()
	const groups = 20 * quietElections
	l := newLeases(t, 4, func(cfg *Config) {
		cfg.Nodes = func() []ids.NodeID { return []ids.NodeID{1, 2, 3, 4} }
	})
	for r := ids.RangeID(1); r <= groups; r++ {
		l.bootstrap(r, 1, 2, 3)
	}
	l.leadAll(groups, 1)
	for r := ids.RangeID(1); r <= groups; r++ {
		l.nodes[1].host.RemoveGroup(r, nil)
		l.nodes[3].host.RemoveGroup(r, nil)
	}
	l.nodes[4].host.cfg.Gone = func(ids.RangeID, ids.ReplicaID) (ids.ReplicaID, bool) {
		return ids.EveryReplica, true
	}
	notified := map[ids.RangeID]bool{}
	l.nodes[2].host.cfg.OnGone = func(r ids.RangeID, _ ids.ReplicaID) {
		notified[r] = true
		l.nodes[2].host.RemoveGroup(r, nil)
	}
	l.pass(queryAllTicks * 150 * time.Millisecond)
	if len(notified) != groups {
		t.Errorf("after a minute, %d of %d replicas know of their removal", len(notified), groups)
	}
}
