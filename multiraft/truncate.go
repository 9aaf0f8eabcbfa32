package multiraft

import (
	"fmt"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store"
)

// A log larger than MaxLogBytes/earlyTruncateDivisor is truncated even if that removes fewer than
// TruncateEntries entries.
const earlyTruncateDivisor = 16

// followerLogFactor scales up the log size limit in two cases: on followers, which cannot truncate
// until they receive the leader's safe index, and on leaders that are sending a snapshot.
const followerLogFactor = 2

// A log below 1/tinyLogDivisor of its state is rewritten when it expires, because a few missed
// bytes should not cost a snapshot. Such logs add at most 256 MiB per TiB to the journal.
const tinyLogDivisor = 4096

// truncation tracks how far a group's log may be truncated.
//
// Truncation needs neither a sync nor a log entry. It is staged in the batch that writes the
// applied index, or a later one, and never exceeds that index. The log and the state share the
// store's journal, so a crash keeps a prefix of the batches: if the truncation survives, so does
// the applied state that replaces the entries.
//
// A leader's safe index is the lowest match index among the replicas that it waits for, including
// learners and those that are away for less than Config.RetainFor. All of them have the entries up
// to it. That stays true, so a follower keeps the highest safe index it has received from any
// leader, and the next leader has what an absent replica needs. For slowly growing logs, a leader
// also raises the safe index to the lowest match index of all replicas (raiseSafeIndex) on each
// tick in which it expects no append.
//
// Two limits override the safe index: the size of a snapshot (logLimit), and the budget of the
// node's journal (store/journal_retention.go).
type truncation struct {
	safe ids.Index // entries at or below it may be truncated
	next ids.Index // applied index at which a leader recomputes safe
	// unannounced is set if followers may retain entries for a replica that has caught up since.
	unannounced bool
}

// stageTruncation stages the truncation of a group's log, after entries up to applied were
// staged in the same batch.
func (g *Group) stageTruncation(b *store.Batch, applied ids.Index) {
	if !g.live() || g.stopped.Load() {
		return
	}
	first, _ := g.log.FirstIndex()
	if uint64(applied) < first {
		return
	}
	if g.hasAbsentMember() {
		// Its entries would displace useful ones, and would later bypass the catch-up window.
		g.log.Uncache(applied)
	} else if g.worker.crowded {
		// Thousands of short logs would fill the cache, and Go's collector would keep scanning it.
		g.log.Uncache(min(applied, g.lowestMatch()))
	}
	cfg := &g.host.cfg
	size, limit := g.log.Bytes(), cfg.MaxLogBytes
	if size > limit {
		limit = g.logLimit()
	}
	if !g.status.IsLeader || len(g.sending) > 0 {
		limit *= followerLogFactor
	}
	if g.status.IsLeader && applied >= g.truncation.next {
		g.truncation.safe = max(g.truncation.safe, g.safeIndex())
		g.truncation.next = applied + ids.Index(max(1, cfg.TruncateEntries/2))
	}
	to := g.truncatableIndex(applied)
	step := uint64(cfg.TruncateEntries)
	if size > cfg.MaxLogBytes/earlyTruncateDivisor {
		step = 1
	}
	if size > limit {
		to = applied
		if g.status.IsLeader {
			g.truncation.safe = max(g.truncation.safe, applied)
		}
		g.worker.metrics.forcedTruncations.Add(1)
	}
	if uint64(to)+1 < first+step {
		return
	}
	g.truncate(b, to)
}

// raiseSafeIndex raises a leader's safe index to the lowest match index of all replicas.
func (g *Group) raiseSafeIndex() {
	lowest := g.applied
	g.rn.WithProgress(func(_ uint64, _ raft.ProgressType, pr tracker.Progress) {
		lowest = min(lowest, ids.Index(pr.Match))
	})
	g.truncation.safe = max(g.truncation.safe, lowest)
}

// lowestMatch returns the index up to which this replica has nothing to send to any follower.
func (g *Group) lowestMatch() ids.Index {
	lowest, _ := g.log.LastIndex()
	for i := range g.peers {
		if p := &g.peers[i]; g.status.IsLeader && p.member && p.replica != g.cfg.Replica {
			lowest = min(lowest, p.match)
		}
	}
	return ids.Index(lowest)
}

// announceSafeIndex lets followers drop what they retained, before their leader quiesces.
func (g *Group) announceSafeIndex() {
	if !g.truncation.unannounced {
		return
	}
	g.truncation.unannounced = false
	g.raiseSafeIndex()
	for i := range g.peers {
		if p := &g.peers[i]; p.member && p.present() {
			g.requestAck(p)
		}
	}
}

// truncatableIndex returns the index up to which the log may be truncated.
func (g *Group) truncatableIndex(applied ids.Index) ids.Index {
	return g.capAtSnapshots(min(g.truncation.safe, applied))
}

// capAtSnapshots lowers an index to that of the oldest outgoing snapshot.
func (g *Group) capAtSnapshots(index ids.Index) ids.Index {
	for _, sn := range g.sending {
		index = min(index, sn.index)
	}
	return index
}

func (g *Group) hasAbsentMember() bool {
	for i := range g.peers {
		p := &g.peers[i]
		if p.member && p.replica != g.cfg.Replica && p.support != nil && !p.isLive() {
			return true
		}
	}
	return false
}

// truncatableForJournal returns how far to truncate a log that keeps journal segments, or 0.
func (g *Group) truncatableForJournal() ids.Index {
	if !g.live() || g.stopped.Load() {
		return 0
	}
	// Do not truncate past Raft's own applied index. It advances only when a whole MsgStorageApply
	// has been applied, which can take a long time (park.go), and Raft reads the entries above it
	// before campaigning (raft.hasUnappliedConfChanges).
	applied := min(g.applied, ids.Index(g.rn.BasicStatus().Applied))
	to := g.truncatableIndex(applied)
	tiny := g.host.isTiny(g.log.Bytes(), g.stateBytes())
	if expired := min(g.log.LastExpired(), applied); expired > to && !tiny {
		to = expired
		g.worker.metrics.forcedTruncations.Add(1)
	}
	if first, _ := g.log.FirstIndex(); uint64(to) < first {
		return 0
	}
	return to
}

// isTiny reports whether a log's expired entries are rewritten rather than truncated.
func (h *Host) isTiny(logBytes, stateBytes int64) bool {
	return logBytes < stateBytes/tinyLogDivisor && !h.cfg.Store.ShortOfSpace()
}

func (g *Group) truncate(b *store.Batch, to ids.Index) {
	if err := g.log.Truncate(b, to); err != nil {
		g.halt("truncate", fmt.Errorf("truncate log at index %d: %w", to, err))
		return
	}
	g.worker.metrics.truncations.Add(1)
}

// rewriteOldEntries frees the journal segments that this log keeps, and reports whether it did any
// work. It truncates the entries that no replica needs, however few, and the expired ones, and
// rewrites the old ones that remain. A log that a snapshot is replacing is left alone.
func (g *Group) rewriteOldEntries() bool {
	if g.log == nil || g.detached || g.incoming != nil && g.incoming.running ||
		!g.log.HasSettled() {
		return false
	}
	to := g.truncatableForJournal()
	if to != 0 {
		g.commitOrFail("truncate", func(b *store.Batch) error { g.truncate(b, to); return nil })
	}
	old := g.log.HasOld()
	if old {
		if err := g.host.rewriteOld(g.cfg.Range, g.log); err != nil && g.live() {
			g.halt("rewrite old log entries", err)
		}
	}
	return old || to != 0
}

// rewriteOld moves a log's entries out of old journal segments, until it cannot read one.
func (h *Host) rewriteOld(r ids.RangeID, log *store.GroupLog) (err error) {
	for left := true; left && err == nil && h.failure.Load() == nil; {
		err = h.commit("rewrite old log entries of", r, func(b *store.Batch) (err error) {
			left, err = log.RewriteOld(b)
			return err
		})
	}
	return err
}

// commit stages a batch, and commits it without a sync unless staging returns an error. If the
// commit fails, it stops the host.
func (h *Host) commit(op string, r ids.RangeID, stage func(*store.Batch) error) error {
	b := h.cfg.Store.NewBatch()
	defer b.Close()
	if err := stage(b); err != nil {
		return err
	}
	if err := h.cfg.Store.CommitNoSync(b); err != nil {
		h.fail(fmt.Errorf("%s %v: %w", op, r, err))
	}
	return nil
}

// stateBytes returns the size of a snapshot.
func (g *Group) stateBytes() int64 {
	if g.cfg.Size == nil {
		return 0
	}
	return g.cfg.Size()
}

// logLimit returns how large the log may grow for the sake of lagging followers: until a snapshot
// is cheaper. The log must also retain the writes made while a snapshot is sent, or the follower
// would need one after another. That holds on a low disk too, which the journal's budget protects.
// Only a follower gives way there, because its log merely stands by for a change of leader.
func (g *Group) logLimit() int64 {
	if !g.status.IsLeader && g.host.cfg.Store.ShortOfSpace() {
		return g.host.cfg.MaxLogBytes
	}
	return max(g.host.cfg.MaxLogBytes, g.stateBytes())
}

// safeIndex returns the lowest match index among the replicas that the leader waits for.
func (g *Group) safeIndex() ids.Index {
	safe := g.capAtSnapshots(g.applied) // a receiver may be silent, and the safe index never falls
	g.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		// A replica that is not in the descriptor yet counts as active.
		if p := g.peer(ids.ReplicaID(id)); p == nil || g.retainsFor(p, pr.Match) {
			safe = min(safe, ids.Index(pr.Match))
		}
	})
	return safe
}

// retainsFor reports whether a leader keeps its log for a replica. match is 0 if it is unknown.
func (g *Group) retainsFor(p *peer, match uint64) bool {
	cfg, silence := &g.host.cfg, g.worker.now-p.seen
	return p.replica == g.cfg.Replica ||
		silence <= activeElections*electionTicks+heartbeatTicks*(max(1, g.worker.stride)-1) ||
		g.retainsForAbsent(p, match, silence <= uint64(cfg.RetainFor/cfg.TickInterval))
}

// retainsForAbsent is retainsFor for a replica that does not respond. awaited means that it has
// been away for less than Config.RetainFor.
func (g *Group) retainsForAbsent(p *peer, match uint64, awaited bool) bool {
	cfg := &g.host.cfg
	first, _ := g.log.FirstIndex()
	switch {
	case p.halted, match > 0 && match+1 < first: // the log is of no use to it
		return false
	case uint64(g.applied) < max(match, first)+uint64(cfg.TruncateEntries):
		return true // even a dead node should not need a snapshot for so few entries
	}
	return awaited && !cfg.Store.ShortOfSpace()
}
