package multiraft

import (
	"errors"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/store"
)

// A replica that unloads keeps the entries that an absent member lacks. It truncates its log at the
// safe index (truncate.go), which the leader's notice carries, so any replica that leads after the
// range wakes has those entries. The placement driver wakes the range when the member returns.
//
// The entries stay in the journal, under the same budget as those of a loaded replica. The worker
// lists such logs, and truncates or rewrites them without loading their replicas. That is safe:
//
//   - All their entries are applied, so dropping any can only cause a snapshot. A mark describes
//     the end of the log, which neither operation changes.
//   - Nothing else uses the log. Whatever changes a dormant replica loads it first, and addGroup
//     takes the log off the list on the same worker.
//   - The store is as after a restart of a loaded replica. Replay finds the entries, and the node
//     lists their logs again (Host.AddDormantLogs).
//
// A binary from before version.DormantLogs would never free the journal segments of a marked
// replica. Until that version, such a replica has its mark only in memory, and a restart loads it.
// Only the worker's list limits their number, so the mark is stored with the truncation that takes
// a log off the list.

// What a dormant log counts against the journal's budget, which is at most twice the node's memory.
// Beyond the budget, a replica that unloads keeps no entries.
const (
	// Its index takes about 200 bytes, apart from the entries.
	dormantLogCost = 4 << 10
	// Without a mark on disk, it takes the 15 KB of a loaded replica after a restart.
	unmarkedLogCost = 256 << 10
)

// DormantLog describes the log of a dormant replica that has entries.
type DormantLog struct {
	store.Retained
	StateBytes int64  // see GroupConfig.Size
	mark       string // empty if the node has found it on disk
}

// AddDormantLogs lists the logs that Store.Preload has found. Call it before their replicas can be
// loaded. It takes ownership of the map.
func (h *Host) AddDormantLogs(logs map[ids.RangeID]DormantLog) {
	if len(logs) == 0 {
		return
	}
	for _, s := range h.workers {
		s.inbox.push(item{kind: itemControl, control: func(s *worker) {
			for r, log := range logs { // the list is sorted
				if h.workerFor(r) == s {
					s.dormantLogs.Set(r, log)
				}
			}
		}})
	}
}

// DescribeDormantLog calls done, on any goroutine, with the entries that a dormant replica keeps.
// It is safe for concurrent use. If the host stops meanwhile, done may not be called.
func (h *Host) DescribeDormantLog(r ids.RangeID, done func(store.Retained)) {
	h.workerFor(r).inbox.push(item{kind: itemControl, control: func(s *worker) {
		log, _ := s.dormantLogs.Get(r)
		done(log.Retained)
	}})
}

// safeIndexAtRest is safeIndex for a leader that may sleep. Only absent members lack entries then.
// Their absence is that of their nodes, because the group forgets their silence when it unloads.
func (g *Group) safeIndexAtRest() ids.Index {
	safe := g.applied
	for i := range g.peers {
		p := &g.peers[i]
		has := max(p.match, p.committed)
		if p.member && p.replica != g.cfg.Replica && has < uint64(g.applied) &&
			g.retainsForAbsent(p, has, g.host.awaits(p)) {
			safe = min(safe, ids.Index(has))
		}
	}
	return safe
}

// stageUnload truncates the log of a replica that unloads, and stores its mark.
func (g *Group) stageUnload(b *store.Batch, mark string) error {
	st, to := g.host.cfg.Store, g.truncatableIndex(g.applied)
	cost := int64(dormantLogCost)
	if !st.Identity().Allows(version.DormantLogs) {
		cost = unmarkedLogCost
	}
	if int64(g.worker.dormantLogs.Len()*len(g.host.workers))*cost >= st.JournalBudget() {
		if to < g.applied {
			g.worker.metrics.forcedTruncations.Add(1)
		}
		to = g.applied
	}
	return g.host.stageDormant(b, g.cfg.Range, g.log, to, mark)
}

// stageDormant truncates a dormant replica's log, and stores its mark if the version allows that.
func (h *Host) stageDormant(
	b *store.Batch, r ids.RangeID, log *store.GroupLog, to ids.Index, mark string,
) error {
	if err := log.Truncate(b, to); err != nil {
		return err
	}
	st := h.cfg.Store
	if mark == "" || log.Bytes() > 0 && !st.Identity().Allows(version.DormantLogs) {
		return nil
	}
	return st.State().PutMark(b, r, mark)
}

// releaseLog frees the memory of a dormant replica's closed log, and lists it if it has entries.
func (s *worker) releaseLog(r ids.RangeID, log DormantLog) {
	if log.Retained = s.host.cfg.Store.Log().Release(r); log.Bytes > 0 {
		s.dormantLogs.Set(r, log)
	} else {
		s.dormantLogs.Delete(r)
	}
}

// continueDormantWalk is continueWalk for eventOldDormantLogs. No entry of a dormant log becomes
// unneeded, so only old and expired segments matter.
func (s *worker) continueDormantWalk(w *eventWalk) (done bool) {
	old, expired := s.host.cfg.Store.OldSegments()
	if old == 0 && expired == 0 {
		return true
	}
	var due []ids.RangeID
	seen := 0
	done = true
	s.dormantLogs.Ascend(w.next, func(r ids.RangeID, log DormantLog) bool {
		if seen++; seen > groupsPerPass || len(due) == eventsPerPass {
			w.next, done = r, false
			return false
		}
		if log.Segment < old || log.Segment < expired && !s.host.isTiny(log.Bytes, log.StateBytes) {
			due = append(due, r)
		}
		return true
	})
	for _, r := range due {
		if err := s.trimDormantLog(r); err != nil {
			// The group halts if the error persists, and is then repaired like any other.
			s.host.cfg.Logger.Warn("cannot trim the log of a dormant replica; loading it",
				"range", r, "error", err)
			s.host.cfg.LoadDormant(r, 0)
		}
	}
	return done
}

// trimDormantLog is Group.rewriteOldEntries for a dormant replica.
func (s *worker) trimDormantLog(r ids.RangeID) error {
	h := s.host
	listed, _ := s.dormantLogs.Get(r)
	log, err := h.cfg.Store.Log().Group(r)
	if err != nil {
		return err
	}
	defer s.releaseLog(r, listed)
	defer log.Close()
	truncate := func(to ids.Index) error {
		s.metrics.truncations.Add(1)
		s.metrics.forcedTruncations.Add(1)
		return h.commit("truncate", r, func(b *store.Batch) error {
			return h.stageDormant(b, r, log, to, listed.mark)
		})
	}
	if to := log.LastExpired(); to != 0 && !h.isTiny(log.Bytes(), listed.StateBytes) {
		if err := truncate(to); err != nil {
			return err
		}
	}
	if err := h.rewriteOld(r, log); err != nil {
		// An entry is unreadable. This replica does not need it, and its range is short of voters.
		last, _ := log.LastIndex()
		if failed := truncate(ids.Index(last)); failed != nil {
			return errors.Join(err, failed)
		}
	}
	return nil
}
