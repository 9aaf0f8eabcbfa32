package multiraft

import (
	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// collect processes the Readys of all groups with work: it publishes state changes, routes the
// messages and queues the storage work.
func (s *worker) collect() {
	work := s.work
	s.work = s.spareWork[:0]
	for _, g := range work {
		g.queued = false
		if !g.live() {
			continue
		}
		if g.incoming != nil && g.incoming.running {
			continue // requeued when the install finishes
		}
		g.issueReadIndex()
		if g.rn.HasReady() || g.unreadable != nil {
			g.collect()
		}
	}
	clear(work)
	s.spareWork = work[:0]
	s.rejectOffered()
}

// collect processes one Ready.
func (g *Group) collect() {
	rd := g.rn.Ready()
	if g.unreadable != nil {
		g.halt("read log", g.unreadable) // rd may hold placeholders, and is dropped
		return
	}
	g.unstaged = rd.Entries
	g.publish(&rd)
	for _, m := range rd.Messages {
		switch m.GetType() {
		case raftpb.MsgStorageAppend:
			if m.GetSnapshot() != nil {
				g.install(m)
				continue
			}
			g.worker.appends = append(g.worker.appends, storageWork{group: g, msg: m})
		case raftpb.MsgStorageApply:
			g.takeCommitted(m)
		case raftpb.MsgSnap:
			g.sendSnapshot(m)
		case raftpb.MsgTimeoutNow:
			g.relinquish()
			g.route(m)
		case raftpb.MsgPreVote, raftpb.MsgVote:
			if !g.outdated(m) {
				g.route(m)
			}
		default:
			g.route(m)
		}
	}
	if rd.SoftState != nil || g.installs() {
		g.endBacklog()
	}
	if len(rd.ReadStates) > 0 {
		g.confirmReads(rd.ReadStates)
	}
}

// publish is the only place that reports a change of term, leader or role to the StateMachine. It
// runs before any message from the same Ready is sent, because a leader that steps down must give
// up its lease before others can learn of the new term from it.
func (g *Group) publish(rd *raft.Ready) {
	before := g.status
	if hs := rd.HardState; !raft.IsEmptyHardState(hs) {
		g.status.Term = ids.Term(hs.GetTerm())
		g.status.Commit = ids.Index(hs.GetCommit())
	}
	if ss := rd.SoftState; ss != nil {
		g.status.Leader = ids.ReplicaID(ss.Lead)
		g.status.IsLeader = ss.RaftState == raft.StateLeader
	}
	g.publishTrailing()
	st := &g.status
	sameTerm := st.Term == before.Term
	if sameTerm && st.Leader == before.Leader && st.IsLeader == before.IsLeader {
		return
	}
	if st.Leader != 0 {
		g.endElection()
		g.prioritized.Store(false)
	}
	if before.IsLeader && !(st.IsLeader && sameTerm) {
		g.endLeadership(before.Term)
	}
	if st.IsLeader && !(before.IsLeader && sameTerm) {
		g.worker.metrics.elections.Add(1)
		g.inherited = g.lastIndex()
		g.becomeLeader()
		// A new leader does not know any replica's progress, so it must not truncate its log until
		// each has responded or been silent for a long time. Nor does it know which halted replicas
		// were reloaded; those that are still halted will announce it again (halt.go).
		for i := range g.peers {
			g.peers[i].seen, g.peers[i].halted = g.worker.now, false
		}
	}
	g.forgetDelayed()
	g.publishLease()
	g.cfg.Machine.Changed(g.Status())
}

// becomeLeader initializes the state for a new leadership term.
func (g *Group) becomeLeader() {
	g.leadTerm, g.ticks, g.retries, g.parkedTicks = g.status.Term, 0, 0, 0
	g.setRecord(record{}) // a leader follows no one
	g.deferred, g.awaitedCommit = nil, 0
	g.resetLag()
	g.wake()
	g.awake = 0
}

// endLeadership cleans up after losing leadership of a term. The lease ends before this Ready's
// messages can reveal the new term.
func (g *Group) endLeadership(term ids.Term) {
	g.leadTerm = 0
	g.lease.Store(nil)
	for i := range g.peers {
		if p := &g.peers[i]; p.support != nil {
			g.forgetAck(p, term)
		}
	}
	g.reads.fail(ErrNotLeader)
	g.endMatching(false)
	g.endKnown(false)
	g.announceDeparture(term)
	g.deadline = g.worker.now + g.electionTimeout()
	g.wake()
}

// route sends a Raft message to the recipient's node, or delays it.
func (g *Group) route(m *raftpb.Message) {
	p := g.peer(ids.ReplicaID(m.GetTo()))
	if p == nil || p.node == 0 {
		g.worker.metrics.messagesUnsent.Add(1)
		return
	}
	if g.repeatsProbe(p, m) {
		return
	}
	if old := p.delayed; old != nil {
		p.delayed = nil
		if !supersedes(m, old) {
			g.emit(p, old)
		}
	}
	if g.mayDelay(p, m) {
		p.delayed, p.commitSent = m, m.GetCommit()
		return
	}
	p.commitSent = max(p.commitSent, m.GetCommit())
	g.paceCommit(p, m)
	g.emit(p, m)
}

func (g *Group) emit(p *peer, m *raftpb.Message) {
	if g.staleResponse(m) {
		g.worker.metrics.messagesUnsent.Add(1)
		return
	}
	out := Message{Range: g.cfg.Range, Raft: m, ToLearner: p.learner}
	switch m.GetType() {
	case raftpb.MsgApp, raftpb.MsgHeartbeat:
		out.Truncate = min(g.truncation.safe, g.applied)
		if m.GetType() == raftpb.MsgApp {
			g.noteSent(p, m)
		}
	case raftpb.MsgAppResp, raftpb.MsgHeartbeatResp:
		out.Epoch = g.ackEpoch(m)
		// Raft neither sets nor reads the Commit and Vote fields of a response, so they carry the
		// commit index and that entry's term. The leader uses them to decide when the group may
		// quiesce, which replicas know of a configuration change (confchange.go), and whether the
		// logs have diverged (divergence.go).
		g.attachCommit(m, g.reportableCommit())
	case raftpb.MsgPreVote, raftpb.MsgVote, raftpb.MsgPreVoteResp, raftpb.MsgVoteResp:
		g.attachCommit(m, uint64(g.status.Commit)) // see learnCommit
	}
	g.worker.emit(p.node, out)
}

// staleResponse reports whether a later term began while a response was waiting for its sync. It
// would carry that term's commit index, which its receiver may lack and would mistake for
// divergence. The receiver's term is over anyway.
func (g *Group) staleResponse(m *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgAppResp, raftpb.MsgHeartbeatResp, raftpb.MsgPreVoteResp, raftpb.MsgVoteResp:
		return m.GetTerm() < uint64(g.status.Term)
	}
	return false
}

// Half of the messages for an entry are commit notifications and their acknowledgements. No request
// waits for a follower to receive them. Such a notification is therefore delayed until another
// message to the same follower supersedes it (the next append or any heartbeat), or until the next
// tick, which sends those of all groups together. A steady leader may wait longer (steady.go).
//
// At most one message per peer is delayed. To Raft, a message that is never sent looks like network
// loss. Only a leader that has applied an entry of its term delays messages, and only those with a
// commit index that is new to the peer: a repeated empty append is a probe, and is sent
// immediately.
//
// A group must call SendDelayed before it quiesces. The StateMachine also calls it for entries that
// change the membership or create a range.

func (g *Group) mayDelay(p *peer, m *raftpb.Message) bool {
	return m.GetType() == raftpb.MsgApp && len(m.GetEntries()) == 0 &&
		g.status.IsLeader && m.GetTerm() == uint64(g.status.Term) &&
		g.appliedTerm == m.GetTerm() && m.GetCommit() > p.commitSent
}

// supersedes reports whether m carries all the information in old.
func supersedes(m, old *raftpb.Message) bool {
	switch m.GetType() {
	case raftpb.MsgApp, raftpb.MsgHeartbeat:
		return m.GetTerm() >= old.GetTerm() && m.GetCommit() >= old.GetCommit()
	}
	return false
}

// SendDelayed sends the delayed messages. A StateMachine calls it in Apply for an entry
// that the followers should apply soon, before it calls SetPeers.
func (g *Group) SendDelayed() {
	for i := range g.peers {
		if m := g.peers[i].delayed; m != nil {
			g.peers[i].delayed = nil
			g.emit(&g.peers[i], m)
		}
	}
}

// forgetDelayed drops the delayed messages when leadership changes.
func (g *Group) forgetDelayed() {
	for i := range g.peers {
		g.peers[i].delayed, g.peers[i].commitSent = nil, 0
	}
}
