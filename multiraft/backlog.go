package multiraft

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// No write waits for a follower to apply it, and applying a group's entries together is much
// cheaper than applying them one by one: their keys are adjacent in the memtable, and the applied
// state is written once. A busy follower therefore collects committed entries in a backlog, for at
// most backlogTicks. To Raft and the StateMachine it just looks like a slow follower.
//
// The backlog is applied immediately on any event that others may wait for: an entry that is not a
// plain write, a snapshot, or a change of leader or role. A replica that campaigns has thus applied
// everything that it would have applied without a backlog.

const (
	// backlogTicks is the longest that entries stay in a backlog. A group that has had nothing to
	// apply for that long no longer counts as busy.
	backlogTicks = 2
	// maxBacklogBytes bounds the size of one backlog. It also bounds the total that one pass
	// applies from due backlogs, because the worker serves no requests while it applies them.
	maxBacklogBytes = 64 << 10
)

// backlog holds committed entries that a follower has not applied yet.
type backlog struct {
	group   *Group
	last    *raftpb.Message // latest MsgStorageApply; nil once the backlog has ended
	entries []*raftpb.Entry // entries of all its messages
	bytes   int
	due     uint64 // tick at which it must be applied
}

// takeCommitted schedules a MsgStorageApply for this round, or adds it to the backlog.
func (g *Group) takeCommitted(m *raftpb.Message) {
	s := g.worker
	waits := s.now < g.busyUntil && g.mayApplyLater(m.GetEntries())
	g.busyUntil = s.now + backlogTicks
	if g.backlog == nil {
		if !waits {
			s.applies = append(s.applies, storageWork{group: g, msg: m})
			return
		}
		g.backlog = &backlog{group: g, due: s.now + backlogTicks}
		s.backlogs = append(s.backlogs, g.backlog)
		s.resumeTicks()
	}
	b := g.backlog
	b.last, b.entries = m, append(b.entries, m.GetEntries()...)
	if b.bytes += messageBytes(m) - messageOverhead; !waits || b.bytes >= maxBacklogBytes {
		g.endBacklog()
	}
}

func (g *Group) mayApplyLater(entries []*raftpb.Entry) bool {
	// If the next committed entry did not fit in maxCommittedBytes, Raft releases no more entries
	// until these are applied (raftLog.acceptApplying). Only a large log can have such an entry.
	if entries[len(entries)-1].GetIndex() < uint64(g.status.Commit) &&
		g.log.Bytes() > maxCommittedBytes/2 {
		return false
	}
	return !g.status.IsLeader && g.status.Leader != 0 && g.allPlainWrites(entries)
}

// allPlainWrites reports whether nothing waits for followers to apply any of the entries.
func (g *Group) allPlainWrites(entries []*raftpb.Entry) bool {
	return g.cfg.IsPlainWrite != nil && !slices.ContainsFunc(entries, func(e *raftpb.Entry) bool {
		return e.GetType() != raftpb.EntryNormal || !g.cfg.IsPlainWrite(e.GetData())
	})
}

// endBacklog schedules the backlog, if any, for this round as a single message. Raft reads only the
// entries of the response, for their last index and total size (raft.Step, MsgStorageApplyResp).
func (g *Group) endBacklog() {
	b := g.backlog
	if b == nil {
		return
	}
	b.last.Entries = b.entries
	for _, response := range b.last.GetResponses() {
		response.Entries = b.entries
	}
	g.worker.applies = append(g.worker.applies, storageWork{group: g, msg: b.last})
	g.dropBacklog()
}

// dropBacklog discards the backlog. Its slot in the worker's list remains until it is due.
func (g *Group) dropBacklog() {
	if b := g.backlog; b != nil {
		*b, g.backlog = backlog{due: b.due}, nil
	}
}

// hasDueBacklog reports whether the oldest backlog is due. All backlogs are due once the host is
// stopping.
func (s *worker) hasDueBacklog() bool {
	return len(s.backlogs) > 0 && (s.backlogs[0].due <= s.now || s.host.stopped.Load())
}

// endDueBacklogs ends some of the due backlogs and all overdue ones, so that a worker with long
// passes does not fall behind. REQUIRES: this round's Readys were collected, so that no group gets
// two messages in one round.
func (s *worker) endDueBacklogs() {
	for bytes := 0; s.hasDueBacklog(); {
		b := s.backlogs[0]
		if bytes >= maxBacklogBytes && b.due == s.now && !s.host.stopped.Load() {
			return
		}
		s.backlogs[0], s.backlogs = nil, s.backlogs[1:]
		if b.last != nil {
			bytes += b.bytes
			b.group.endBacklog()
		}
	}
}
