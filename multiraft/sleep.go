package multiraft

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store"
)

// An idle group can sleep: its leader ends its term without a successor, and all replicas leave
// memory. What remains of a replica is what a restart would leave, plus a mark (package dormant).
// Loading it is therefore as safe as a restart, and the range then holds an ordinary election.
//
// A restart has a boot wait, because it forgets promises (R6). Unloading needs none:
//
//   - The leader withdraws its lease and then sends a departure notice (R7), which also names its
//     last entry, and the safe index (sleep_log.go).
//   - A follower unloads only on that notice, which has released it. If it does not get the notice,
//     or lacks entries, it stays loaded and later campaigns, which loads the others.
//
// A replica unloads within one step of its worker, so it handles no message in between. It deletes
// its mark before it handles the next, and hence before any vote in the journal.

// Sleep is the part of a message that concerns sleeping. With Message.Left, it is the leader's
// notice. Alone, it is a follower's request that the leader sleep.
type Sleep struct {
	// In a notice: the leader's last index, and two times for the mark.
	Index            ids.Index
	GCDue, ExpiryDue int64
	// In a request: for how many maintenance steps the follower has not been used.
	Idle uint32
}

// atRest reports whether the group has applied its whole log, which ends at an entry of its current
// term, and has nothing in progress.
func (g *Group) atRest(index ids.Index, term ids.Term) bool {
	if !g.live() || g.stopped.Load() {
		return false
	}
	last, _ := g.log.LastIndex()
	return last == uint64(index) && g.applied == index && g.appliedTerm == uint64(term) &&
		g.term == uint64(term) && g.rn.BasicStatus().HardState.GetTerm() == uint64(term) &&
		g.incoming == nil && len(g.sending) == 0 && len(g.parked) == 0 && g.reads.idle() &&
		!g.rn.HasReady()
}

// MaySleep reports whether this replica is a leader that may unload now.
func (g *Group) MaySleep() bool {
	if !g.status.IsLeader || !g.atRest(g.applied, g.status.Term) || !g.canQuiesce(g.mayTransfer) {
		return false
	}
	return !slices.ContainsFunc(g.peers, func(p peer) bool { return p.member && p.halted })
}

// awaits reports whether a peer's node has been absent for less than Config.RetainFor. It keeps its
// own time, because a worker's ticks pause while all its groups are quiescent.
func (h *Host) awaits(p *peer) bool {
	h.absentMu.Lock()
	defer h.absentMu.Unlock()
	// The node may have returned since the caller looked. A time recorded after notePresent would
	// count toward its next absence.
	if p.present() {
		return true
	}
	now := h.cfg.Support.Now()
	since, ok := h.absentSince[p.node]
	if !ok {
		since, h.absentSince[p.node] = now, now
	}
	return now-since < h.cfg.RetainFor
}

func (h *Host) notePresent(n ids.NodeID) {
	h.absentMu.Lock()
	defer h.absentMu.Unlock()
	delete(h.absentSince, n)
}

// RequestSleep asks this follower's leader, if it knows one, to let the group sleep.
func (g *Group) RequestSleep(idle uint32) {
	if g.live() && g.record.leader != 0 {
		g.worker.emit(g.record.node, Message{Range: g.cfg.Range, Sleep: &Sleep{Idle: idle}})
	}
}

// sleepMessage handles a notice or a request. It returns true if nothing else is to be done with
// the message.
func (g *Group) sleepMessage(m *Message) bool {
	switch {
	case g.cfg.OnSleep == nil:
	case m.Left.Term == 0:
		g.cfg.OnSleepRequest(m.Sleep.Idle)
		return true
	case !g.status.IsLeader && g.atRest(m.Sleep.Index, m.Left.Term):
		// A notice without a safe index retains nothing.
		g.truncation.safe = max(g.truncation.safe, cmp.Or(m.Truncate, m.Sleep.Index))
		return g.cfg.OnSleep(m.Left.Replica, *m.Sleep)
	}
	return false
}

// Unregister makes the group refuse tasks, and lets AddGroup add its successor, which starts after
// the current step of the worker. It takes only a leaf lock. Unload must follow in the same step.
func (g *Group) Unregister() {
	g.host.groupsMu.Lock()
	defer g.host.groupsMu.Unlock()
	delete(g.host.groups, g.cfg.Range)
	g.stopped.Store(true)
}

// Unload truncates the log, stores the mark and removes the group. A leader sends the notice. No
// sync is needed: without the batch, the replica restarts like any other.
//
// REQUIRES: MaySleep has returned true, or GroupConfig.OnSleep is running; Unregister was called.
func (g *Group) Unload(mark string, notice Sleep) {
	lease := g.lease.Load()
	if g.status.IsLeader {
		g.truncation.safe = max(g.truncation.safe, g.safeIndexAtRest(), 1) // 0 is not sent
	}
	g.commitOrFail("unload", func(b *store.Batch) error { return g.stageUnload(b, mark) })
	g.notice = &notice
	g.worker.removeGroup(g, nil) // it withdraws the lease before it announces the departure
	g.worker.releaseLog(g.cfg.Range, DormantLog{StateBytes: g.stateBytes(), mark: mark})
	if canary.On(canary.LeaseOutlivesNotice) {
		g.lease.Store(lease)
	}
}

// deleteMark runs before a dormant replica's group is loaded.
func (g *Group) deleteMark() {
	if !canary.On(canary.MarkSurvivesLoad) {
		g.commitOrFail("load", func(b *store.Batch) error {
			return g.host.cfg.Store.State().PutMark(b, g.cfg.Range, "")
		})
	}
}

// commitOrFail is Host.commit, but stops the host after any error.
func (g *Group) commitOrFail(op string, stage func(*store.Batch) error) {
	if err := g.host.commit(op, g.cfg.Range, stage); err != nil {
		g.host.fail(fmt.Errorf("%s %v: %w", op, g.cfg.Range, err))
	}
}

// loadFor loads the dormant replica that a message is for, and delivers the message once its group
// has started. It returns false if the range is not dormant, or if the message needs no replica.
func (s *worker) loadFor(from ids.NodeID, m *Message) bool {
	var appended ids.Term
	switch {
	case m.Raft == nil:
		if m.Left.Replica == 0 || m.Left.Term != 0 { // only a halt notice needs an answer
			return false
		}
	case !acceptable(m.Raft) || m.Ask != 0: // a dormant replica leads no term
		return false
	case fromLeader(m.Raft):
		appended = ids.Term(m.Raft.GetTerm())
	case !isVoteRequest(m.Raft) && m.Raft.GetTerm() != queryTerm:
		return false
	}
	if !s.host.cfg.LoadDormant(m.Range, appended) {
		return false
	}
	again := *m
	s.inbox.push(item{kind: itemControl, control: func(s *worker) {
		if s.groups[again.Range] != nil {
			s.receive(from, &again)
		}
	}})
	return true
}

// WantSupport keeps support flowing to a node that shares no loaded group with this one, like
// nodelease.Table.Want. It is safe for concurrent use.
func (h *Host) WantSupport(n ids.NodeID, delta int) { h.cfg.Support.Want(n, delta) }
