package store

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Segments are deleted in order, so a live Raft entry keeps its own segment and every later one.
// Entries stay live in an idle log, in a range without a quorum, and for a follower that is away.
// The store sorts the segments that only such entries keep, and the groups act on the result:
//
//	settled  closed and flushed        truncate what no replica needs
//	expired  beyond the budget         truncate what is applied; lagging followers get snapshots
//	old      few entries, or expired   copy the rest to the newest segment (GroupLog.RewriteOld)
//
// The entries for an absent follower thus stay where they were written. The budget bounds the disk
// space, the memory for the entries' index, and the time to replay the journal.

const (
	// budgetMemTables sizes the budget: twice the node's memory, and 16 GiB at most.
	budgetMemTables = 64
	// The journal may use 1/budgetDiskShare of the space that is free without it.
	budgetDiskShare = 4
	// minBudgetSegments keeps a nearly full disk from forcing snapshots on live followers.
	minBudgetSegments       = 2
	simulatedBudgetSegments = 32
	// minEntryCost is the least that an entry counts against the budget. Its index takes 12 bytes,
	// and 32 during replay, so all indexes stay below an eighth of the node's memory.
	minEntryCost = 512
	// Within the budget, entries are rewritten only if they are at most 1/sparseShare of both the
	// space that they keep and of one segment. A rewrite reads the disk on a Raft worker.
	sparseShare = 16
)

// JournalBudget returns the size beyond which segments expire. It is lock-free.
func (s *Store) JournalBudget() int64 {
	segment, budget := int64(s.segmentBytes()), budgetMemTables*int64(s.o.MemTableBytes)
	if s.o.Simulated {
		return simulatedBudgetSegments * segment
	}
	if disk := s.journal.diskBudget.Load(); disk > 0 {
		budget = min(budget, disk)
	}
	return max(budget, minBudgetSegments*segment)
}

// noteFreeSpace adapts the budget to the disk.
func (j *journal) noteFreeSpace(free uint64, tight bool) {
	j.diskBudget.Store(1 + (int64(free)+j.log.Load().Size())/budgetDiskShare)
	j.tight.Store(tight)
}

// ShortOfSpace reports whether logs must not grow for the sake of absent followers. It is
// lock-free.
func (s *Store) ShortOfSpace() bool { return s.journal.tight.Load() || s.ReadOnly() }

// cost returns what a closed segment counts against the budget. The caller holds mu.
func (j *journal) cost(segment uint32) int64 {
	return max(j.log.Load().SizeOf(segment), j.use(segment).written*minEntryCost)
}

// classify finds the settled, old and expired segments. The caller holds mu.
func (j *journal) classify(oldest, newest uint32, flushed *[journalSlots]uint64, budget int64) {
	excess := -budget
	for n := oldest; n < newest; n++ {
		excess += j.cost(n)
	}
	var live, size int64
	var settled, old, expired uint32
	for n := oldest; n < newest && j.use(n).flushed(flushed); n++ {
		over := excess > 0
		excess -= j.cost(n)
		size += j.log.Load().SizeOf(n)
		live += j.use(n).bytes
		if live == 0 || size < j.minRewriteBytes {
			continue
		}
		settled = n + 1
		if over {
			expired = n + 1
		}
		// Entries that cannot be truncated may exceed the budget. They move only if that frees as
		// much as it writes, or they would be copied for ever.
		pressed := (over || j.tight.Load()) && live <= size/2
		if pressed || live <= min(size, segmentBytes)/sparseShare {
			old = n + 1
		}
	}
	j.expired.Store(expired)
	j.settled.Store(settled)
	j.old.Store(old)
}

// HasOldEntries reports whether any log has entries that keep settled segments. It is cheap.
func (s *Store) HasOldEntries() bool { return s.journal.settled.Load() > 0 }

// OldSegments returns the numbers below which segments are old, and expired. It is lock-free.
func (s *Store) OldSegments() (old, expired uint32) {
	return s.journal.old.Load(), s.journal.expired.Load()
}

// HasSettled reports whether the log has entries in settled segments.
func (g *GroupLog) HasSettled() bool { return g.hasBelow(g.s.journal.settled.Load()) }

// HasOld reports whether the log has entries in old segments.
func (g *GroupLog) HasOld() bool { return g.hasBelow(g.s.journal.old.Load()) }

func (g *GroupLog) hasBelow(segment uint32) bool {
	return segment > 0 && slices.ContainsFunc(g.locs, func(p entryLoc) bool {
		return p.Segment != 0 && p.Segment < segment
	})
}

// LastExpired returns the last entry that is in an expired segment, or 0.
func (g *GroupLog) LastExpired() ids.Index {
	expired := g.s.journal.expired.Load()
	for i := len(g.locs) - 1; i >= 0 && expired > 0; i-- {
		if p := g.locs[i]; p.Segment != 0 && p.Segment < expired {
			return ids.Index(g.trunc.index + 1 + uint64(i))
		}
	}
	return 0
}
