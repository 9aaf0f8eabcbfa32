package multiraft

import (
	"fmt"
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store"
)

// writeLog writes the appends of all groups in one batch and starts its sync.
//
// A worker has up to maxSyncs syncs in flight. At that limit the batch is written without a sync
// and its responses are deferred; the journal is sequential, so the next sync covers it. The worker
// keeps running, and heartbeats continue. It applies backpressure to proposals and appends only
// when too many bytes are unsynced (checkStore).
func (s *worker) writeLog() {
	if len(s.appends) == 0 && !s.canSyncDeferred() {
		return
	}
	b := s.host.cfg.Store.NewBatch()
	responses := s.responses[:0]
	write := false
	for _, w := range s.appends {
		wrote, err := w.group.stageAppend(b, w.msg)
		if err != nil {
			// Anything already staged is still written, but the group gets no response.
			w.group.halt("append", err)
			continue
		}
		write = write || wrote
		if c := &w.group.change; c.waits {
			// Queue this first, because the responses below report the change as committed.
			c.waits = false
			responses = append(responses, response{group: w.group, change: c.index})
		}
		for _, m := range w.msg.GetResponses() {
			responses = append(responses, response{group: w.group, msg: m})
		}
	}
	clear(s.appends)
	s.appends = s.appends[:0]
	if write || s.canSyncDeferred() {
		s.commitLog(b, responses)
	} else {
		b.Close()
		s.respond(responses)
	}
	clear(responses)
	s.responses = responses[:0]
}

// stageAppend stages a MsgStorageAppend, entries first and then the hard state, and reports whether
// anything must be durable before its responses are sent. A change to the commit index alone is
// normally not written. On load the commit index is raised to the applied index, and nothing more
// is guaranteed.
//
// There are two exceptions. The first is a barrier entry: a configuration change, or an entry for
// which GroupConfig.IsBarrier returns true. Suppose that a leader proposes a barrier after applying
// entry F. Then every replica with the barrier in its log knows that F is committed. The leader
// knows it. An append that contains the barrier carries a commit index of at least F, which the
// receiver adopts in the same step, since its log then extends past F. And any later leader that
// sends the barrier has it in its own log. So the Ready with the barrier, or an earlier one, had a
// commit index of at least F, and that index is written here in the barrier's batch. Once the
// barrier is durable on a replica, which the leader sees from its match index, that replica will
// apply F after any crash without outside help.
//
// For a configuration change, F is the previous change, because a leader proposes a change only
// after applying all earlier ones. Suppose that a replica with the second change in its log
// restarted without knowing that the first was committed. It would use the configuration that
// preceded both, and Raft would let it campaign, since Raft forbids that only while a change is
// known to be committed and is unapplied. It could then win with a majority that does not intersect
// a majority of the final configuration, and two leaders could commit (split brain).
//
// The second exception is the first commit index that covers a configuration change
// (confchange.go).
func (g *Group) stageAppend(b *store.Batch, m *raftpb.Message) (bool, error) {
	write, barrier := false, false
	if entries := m.GetEntries(); len(entries) > 0 {
		if err := g.log.Append(b, entries); err != nil {
			return false, fmt.Errorf("append entries from %d: %w", entries[0].GetIndex(), err)
		}
		g.unstaged = nil
		g.worker.metrics.entriesAppended.Add(uint64(len(entries)))
		write, barrier = true, g.hasBarrier(entries)
		g.noteChange(entries)
		g.noteAppend(entries)
		if o := g.logObserver(); o != nil {
			o.Appended(ids.Index(entries[len(entries)-1].GetIndex()))
		}
	}
	term, vote, commit := g.term, g.vote, uint64(g.status.Commit)
	if m.Term != nil {
		term, vote, commit = m.GetTerm(), m.GetVote(), m.GetCommit()
	}
	confirms := g.confirmsChange(commit)
	if term == g.term && vote == g.vote && !barrier && !confirms {
		return write, nil
	}
	hs := &raftpb.HardState{Term: new(term), Vote: new(vote), Commit: new(commit)}
	if err := g.log.SetHardState(b, hs); err != nil {
		return false, fmt.Errorf("write hard state of term %d: %w", term, err)
	}
	g.term, g.vote = term, vote
	if confirms {
		g.change.written, g.change.waits = true, true
	}
	return true, nil
}

// hasBarrier reports whether any of the entries is a barrier entry.
func (g *Group) hasBarrier(entries []*raftpb.Entry) bool {
	if canary.On(canary.SealForgetsCommit) {
		return false
	}
	return slices.ContainsFunc(entries, func(e *raftpb.Entry) bool {
		return e.GetType() != raftpb.EntryNormal ||
			g.cfg.IsBarrier != nil && g.cfg.IsBarrier(e.GetData())
	})
}

// canSyncDeferred reports whether there are unsynced writes and a sync may start for them. It
// checks for unsynced bytes rather than waiting responses, because a write that has no response yet
// may still be needed by a later one.
func (s *worker) canSyncDeferred() bool {
	return s.unsyncedBytes > 0 && s.inbox.inFlight() < maxSyncs
}

// commitLog commits a batch, which may be empty if earlier writes still need a sync.
func (s *worker) commitLog(b *store.Batch, responses []response) {
	st := s.host.cfg.Store
	if s.inbox.inFlight() >= maxSyncs {
		s.unsyncedBytes += b.JournalLen()
		s.metrics.syncsDeferred.Add(1)
		err := st.CommitNoSync(b)
		b.Close()
		if err != nil {
			s.host.fail(fmt.Errorf("write raft log: %w", err))
			return
		}
		s.unsynced = append(s.unsynced, responses...)
		return
	}
	sync, err := st.CommitSync(b)
	if err != nil {
		s.host.fail(fmt.Errorf("write raft log: %w", err))
		return
	}
	s.metrics.syncs.Add(1)
	all := make([]response, 0, len(s.unsynced)+len(responses))
	all = append(append(all, s.unsynced...), responses...)
	clear(s.unsynced)
	s.unsynced, s.unsyncedBytes = s.unsynced[:0], 0
	if canary.On(canary.ResponsePastSync) {
		s.deliver(all)
		all = nil
	}
	s.inbox.addSync(inflightSync{sync: sync, batch: b, responses: all})
}

// respond delivers the responses of appends that wrote nothing, but only after all of this worker's
// earlier writes are durable, since they may depend on them. For example, a MsgApp with only a
// commit index is acknowledged with the last index, which may not be on disk yet.
func (s *worker) respond(responses []response) {
	switch {
	case len(responses) == 0:
	case canary.On(canary.ResponsePastSync):
		s.deliver(responses)
	case s.unsyncedBytes > 0:
		s.unsynced = append(s.unsynced, responses...)
	case !s.inbox.queueBehind(responses):
		s.deliver(responses)
	}
}

// deliver steps or sends responses whose writes are durable.
func (s *worker) deliver(responses []response) {
	for _, r := range responses {
		g := r.group
		if !g.live() {
			continue
		}
		if r.msg == nil {
			g.changeKnown(r.change)
			continue
		}
		if ids.ReplicaID(r.msg.GetTo()) == g.cfg.Replica {
			g.observeSynced(r.msg)
			_ = g.step(r.msg)
			g.checkMatching()
			s.queue(g)
			continue
		}
		g.route(r.msg)
	}
}
