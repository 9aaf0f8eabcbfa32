package multiraft

import (
	"fmt"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/tracker"

	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store"
)

// A log larger than MaxLogBytes/earlyTruncateDivisor is truncated even if that removes fewer than
// TruncateEntries entries.
const earlyTruncateDivisor = 16

// followerLogFactor scales up the log size limit in two cases: on followers, which cannot truncate
// until they receive the leader's safe index, and on leaders that are sending a snapshot.
const followerLogFactor = 2

// A log may grow to GroupConfig.Size/largeLogDivisor, if that exceeds MaxLogBytes.
const largeLogDivisor = 4

// truncation tracks how far a group's log may be truncated.
//
// Truncation needs neither a sync nor a log entry. It is staged in the batch that writes the
// applied index, or a later one, and never exceeds that index. The log and the state share the
// store's journal, so a crash keeps a prefix of the batches: if the truncation survives, so does
// the applied state that replaces the entries.
//
// A leader's safe index is the lowest match index among the recently active replicas, including
// learners, so all of them have the entries up to it. That stays true, so a follower keeps the
// highest safe index it has received from any leader. A replica that joins, or returns after a long
// silence, may still find the entries gone, and gets a snapshot. For slowly growing logs, a
// leader also raises the safe index to the lowest match index of all replicas (raiseSafeIndex) on
// each tick in which it expects no append.
type truncation struct {
	safe ids.Index // entries at or below it may be truncated
	next ids.Index // applied index at which a leader recomputes safe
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
	cfg := &g.host.cfg
	size := g.log.Bytes()
	limit := g.logLimit()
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

// truncatableIndex returns the index up to which the log may be truncated.
func (g *Group) truncatableIndex(applied ids.Index) ids.Index {
	to := min(g.truncation.safe, applied)
	for _, sn := range g.sending {
		to = min(to, sn.index)
	}
	return to
}

// truncatableForAll is like truncatableIndex, but more conservative, for a log that is within its
// size limits. It returns 0 if there is nothing to truncate, or if a replica is down, since that
// replica may lack entries below the safe index and would then need a snapshot.
func (g *Group) truncatableForAll() ids.Index {
	if !g.live() || g.stopped.Load() {
		return 0
	}
	for i := range g.peers {
		if p := &g.peers[i]; p.member && p.replica != g.cfg.Replica && !p.isLive() {
			return 0
		}
	}
	// Do not truncate past Raft's own applied index. It advances only when a whole MsgStorageApply
	// has been applied, which can take a long time (park.go), and Raft reads the entries above it
	// before campaigning (raft.hasUnappliedConfChanges).
	to := g.truncatableIndex(min(g.applied, ids.Index(g.rn.BasicStatus().Applied)))
	if first, _ := g.log.FirstIndex(); uint64(to) < first {
		return 0
	}
	return to
}

func (g *Group) truncate(b *store.Batch, to ids.Index) {
	if err := g.log.Truncate(b, to); err != nil {
		g.halt("truncate", fmt.Errorf("truncate log at index %d: %w", to, err))
		return
	}
	g.worker.metrics.truncations.Add(1)
}

// rewriteOldEntries moves this log out of old journal segments, and reports whether it had entries
// there. It truncates the entries that no replica needs, however few, and rewrites the rest. A log
// that a snapshot is replacing is left alone.
func (g *Group) rewriteOldEntries() bool {
	if g.log == nil || g.detached || g.incoming != nil && g.incoming.running || !g.log.HasOld() {
		return false
	}
	commit := func(stage func(*store.Batch)) {
		b := g.host.cfg.Store.NewBatch()
		defer b.Close()
		stage(b)
		if err := g.host.cfg.Store.CommitNoSync(b); err != nil {
			g.host.fail(fmt.Errorf("rewrite old log entries: %w", err))
		}
	}
	if to := g.truncatableForAll(); to != 0 {
		commit(func(b *store.Batch) { g.truncate(b, to) })
	}
	for left := true; left && g.host.failure.Load() == nil; {
		commit(func(b *store.Batch) {
			var err error
			if left, err = g.log.RewriteOld(b); err != nil {
				b.Reset()
				if g.live() {
					g.halt("rewrite old log entries", err)
				}
			}
		})
	}
	return true
}

// logLimit returns how large the log may grow for the sake of lagging followers. A multi-gigabyte
// snapshot takes minutes to send, and the log must retain the writes made meanwhile, or the
// follower would need one snapshot after another.
func (g *Group) logLimit() int64 {
	if g.cfg.Size == nil || g.host.cfg.Store.Fullness() != fullness.Roomy {
		return g.host.cfg.MaxLogBytes
	}
	return max(g.host.cfg.MaxLogBytes, g.cfg.Size()/largeLogDivisor)
}

// safeIndex returns the lowest match index among the replicas that were active within the last few
// election timeouts. A replica that is not in the descriptor yet counts as active. So do all
// replicas of a large group, so that a restarted follower does not need a snapshot.
func (g *Group) safeIndex() ids.Index {
	grace := activeElections*electionTicks + heartbeatTicks*(max(1, g.worker.stride)-1)
	safe, large := g.applied, g.logLimit() > g.host.cfg.MaxLogBytes
	g.rn.WithProgress(func(id uint64, _ raft.ProgressType, pr tracker.Progress) {
		p := g.peer(ids.ReplicaID(id))
		silent := p != nil && id != uint64(g.cfg.Replica) && g.worker.now-p.seen > grace
		if !silent || large {
			safe = min(safe, ids.Index(pr.Match))
		}
	})
	return safe
}
