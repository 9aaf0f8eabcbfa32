package multiraft

import (
	"bytes"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
)

// record is the follower's side of a lease. It names the leader that this replica follows, the
// term, and the epoch of the promise to the leader's node. While that promise is in force, the
// replica neither campaigns nor votes for another candidate (R2), and needs no ticks or messages.
//
// It is the record that binds the replica, not Raft's notion of the leader. A higher-term message,
// a lost election or a restart makes Raft forget the leader, while the leader still counts this
// replica.
type record struct {
	leader ids.ReplicaID // 0 if there is no record
	node   ids.NodeID
	term   ids.Term
	epoch  nodelease.Epoch
	peer   *nodelease.Peer
}

// bound reports whether a live promise binds this replica. Only a withdrawal ends a promise (R3),
// and it advances the clock first, so once bound returns false the clock is past the promise's
// ceiling.
func (g *Group) bound() bool {
	if canary.On(canary.LeaseRefusesByLead) {
		p := g.peer(ids.ReplicaID(g.rn.BasicStatus().Lead))
		return p != nil && p.replica != g.cfg.Replica && p.support != nil &&
			p.support.Promise() != 0
	}
	r := &g.record
	return r.leader != 0 && r.peer.Promise() == r.epoch
}

// noteLeader creates or renews the record after a leader's message was stepped (R1), if Raft now
// follows its sender in the message's term.
func (g *Group) noteLeader(m *raftpb.Message) {
	if !fromLeader(m) {
		return
	}
	r := &g.record
	sender, term := ids.ReplicaID(m.GetFrom()), ids.Term(m.GetTerm())
	if r.leader == sender && r.term == term && g.bound() {
		return
	}
	p := g.peer(sender)
	st := g.rn.BasicStatus()
	if p == nil || p.support == nil || st.Lead != m.GetFrom() ||
		st.HardState.GetTerm() != m.GetTerm() || st.RaftState != raft.StateFollower {
		return
	}
	next := record{leader: sender, node: p.node, term: term, epoch: p.support.Promise(),
		peer: p.support}
	if next.epoch == 0 || g.applied == 0 {
		// Either there is no promise to that node, or this replica is uninitialized. An
		// uninitialized replica may be removed if its snapshot does not arrive, and then recreated
		// under the same ID without its record while the leader still counts its ack.
		next = record{}
	}
	g.setRecord(next)
	if next.leader != 0 {
		// If the same leader has returned, publish sees no status change and will not clear this
		// flag.
		g.prioritized.Store(false)
	}
	now := awaited{leader: sender, term: term}
	if next.leader == 0 && g.awaited.is(now) && g.host.cfg.Support != nil {
		return // do not restart the wait for this leader
	}
	g.awaited = now
	g.deadline = g.worker.now + g.electionTimeout()
}

// awaited tracks a leader whose node holds no promise from this node. The follower waits one
// election timeout for that node to request support. After that, or once the node has lost support,
// the leader's messages alone do not prevent an election, because a node with a hung disk stops
// requesting support but keeps sending messages.
type awaited struct {
	leader    ids.ReplicaID
	term      ids.Term
	abandoned bool // the wait is over
}

func (a awaited) is(b awaited) bool { return a.leader == b.leader && a.term == b.term }

// abandoned reports whether this replica has stopped waiting for Raft's current leader.
func (g *Group) abandoned(lead uint64, term ids.Term) bool {
	return g.awaited.abandoned && g.awaited.is(awaited{leader: ids.ReplicaID(lead), term: term})
}

// setRecord replaces the record and updates the digests.
func (g *Group) setRecord(next record) {
	if old := g.record; old.leader != 0 {
		old.peer.NoteRecord(g.ackHash(g.cfg.Replica, old.term), -1)
	}
	g.record = next
	if next.leader != 0 {
		next.peer.NoteRecord(g.ackHash(g.cfg.Replica, next.term), 1)
	}
}

// ackEpoch returns the epoch for a response, or 0 if the response does not ack a leader (R1). It is
// computed when the response is sent, not when Raft creates it, because the promise may end in
// between.
func (g *Group) ackEpoch(m *raftpb.Message) nodelease.Epoch {
	r := &g.record
	if r.leader == ids.ReplicaID(m.GetTo()) && uint64(r.term) == m.GetTerm() && g.bound() {
		return r.epoch
	}
	return 0
}

// mayVote is the only place that filters vote requests (R2, R5, R6). One request per group that
// arrives during a promise is kept, and stepped when the promise ends, as if the network had been
// slow. The election then need not wait for the candidate to retry.
func (g *Group) mayVote(m *Message) bool {
	switch m.Raft.GetType() {
	case raftpb.MsgVote, raftpb.MsgPreVote:
	default:
		return true
	}
	// In a transfer, the leader gave up its lease before telling the transferee to campaign (R5).
	forced := bytes.Equal(m.Raft.GetContext(), []byte("CampaignTransfer"))
	if forced && !canary.On(canary.LeaseHoldsForced) {
		return true
	}
	// This node does not know what its previous incarnation promised (R6).
	if !g.host.cfg.Support.MayVote() {
		g.deferred, g.deferredAt = m.Raft, g.host.cfg.Support.Now()
		return false
	}
	if g.status.IsLeader && g.leadsPublishedTerm() {
		// Raft ignores the request, but the sender may not know of this leader, or may have a
		// higher term. A heartbeat exchange resolves either case.
		g.keepAwake()
		return true
	}
	if g.bound() {
		if ids.ReplicaID(m.Raft.GetFrom()) != g.record.leader {
			g.deferred, g.deferredAt = m.Raft, g.host.cfg.Support.Now()
			return false
		}
		// Allow the recorded leader to request a vote for a later term, since that means it has
		// stepped down. A request for this term or an earlier one is delayed or duplicated.
		if ids.Term(m.Raft.GetTerm()) <= g.record.term {
			return false
		}
	}
	if g.record.leader != 0 {
		g.unfollow()
	} else if st := g.rn.BasicStatus(); st.Lead != 0 && (g.worker.now >= g.deadline ||
		g.abandoned(st.Lead, ids.Term(st.HardState.GetTerm()))) {
		g.forgetLeader()
	}
	return true
}

// unfollow clears the record after the promise was withdrawn or the leader stepped down.
func (g *Group) unfollow() {
	g.setRecord(record{})
	if !g.live() {
		return
	}
	g.forgetLeader()
	g.stepDeferred()
	g.wake()
}

// forgetLeader lets Raft grant votes again. It affects only followers.
func (g *Group) forgetLeader() { _ = g.rn.ForgetLeader() }

// hasDeferred reports whether there is a deferred vote request whose sender has not timed out yet.
func (g *Group) hasDeferred() bool {
	timeout := g.host.cfg.TickInterval * electionTicks
	return g.deferred != nil && g.host.cfg.Support.Now()-g.deferredAt < timeout
}

// stepDeferred passes the deferred vote request, if any, to Raft.
func (g *Group) stepDeferred() {
	if !g.host.cfg.Support.MayVote() {
		return // it is stepped when the boot wait is over (R6)
	}
	if g.hasDeferred() {
		g.learnCommit(g.deferred)
		_ = g.rn.Step(g.deferred)
		g.worker.queue(g)
	}
	g.deferred = nil
}

// released handles a notice that a leader has stepped down (R7). It checks the term, because a
// notice from before that leader's last election must not clear a later record.
func (g *Group) released(from ids.NodeID, left Departure) {
	r := &g.record
	if r.leader == 0 || r.leader != left.Replica || r.node != from {
		return
	}
	if left.Term < r.term && !canary.On(canary.LeaseReleaseUnnamed) {
		return
	}
	if canary.On(canary.ReleasePassesCeiling) {
		g.host.cfg.Support.PassCeiling(from)
	}
	// The clock has already adopted the notice's stamp, which is above all reads that the leader
	// served (R9e).
	g.unfollow()
	g.deadline = g.worker.now + releaseTicks*uint64(1+g.rank(left.Replica))
}

// announceDeparture notifies all possible followers that this replica is no longer leader in a term
// (R7). The lease has already ended.
func (g *Group) announceDeparture(term ids.Term) {
	m := Message{Range: g.cfg.Range, Left: Departure{Replica: g.cfg.Replica, Term: term}}
	if g.notice != nil {
		m.Sleep, m.Truncate = g.notice, g.truncatableIndex(g.applied)
	}
	for i := range g.peers {
		p := &g.peers[i]
		if p.replica == g.cfg.Replica || p.node == 0 {
			continue
		}
		g.worker.emit(p.node, m)
	}
}

// answerLeaderQuery tells a follower whether this replica is still leader in a term (R7), with
// either a heartbeat or a departure notice. The reply is sent after the query, so it cannot be
// older than the follower's record.
func (g *Group) answerLeaderQuery(from ids.NodeID, m *Message) {
	term := m.Ask
	switch {
	case g.live() && g.status.IsLeader && g.status.Term == term:
		if p := g.peer(ids.ReplicaID(m.Raft.GetFrom())); p != nil {
			g.requestAck(p)
			g.wake()
		}
	case g.status.Term >= term:
		g.worker.emit(from, Message{
			Range: g.cfg.Range, Left: Departure{Replica: g.cfg.Replica, Term: term},
		})
	}
}

// requestAck sends a heartbeat without a commit index, so that a follower acks this leader under
// the current epoch. Raft did not send the heartbeat, but accepts the response and learns from it
// that the follower is alive.
func (g *Group) requestAck(p *peer) {
	if p.node == 0 || p.replica == g.cfg.Replica {
		return
	}
	g.emit(p, &raftpb.Message{
		Type: raftpb.MsgHeartbeat.Enum(),
		From: new(uint64(g.cfg.Replica)),
		To:   new(uint64(p.replica)),
		Term: new(uint64(g.status.Term)),
	})
}
