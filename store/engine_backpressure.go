package store

import "github.com/cockroachdb/pebble/v2"

// WriteStalled reports whether Pebble is stalling writes or is about to. Callers then apply
// backpressure, rejecting proposals and dropping incoming appends, so that no Raft worker blocks
// inside a commit. It only reads atomics and is safe for concurrent use.
//
// Pebble stalls when a memtable is full and all memtables total memTableStopWrites times the full
// size. Backpressure starts at that total, which leaves the current memtable for writes in
// progress. Counting memtables instead would be wrong: a new store has many small ones, which
// Pebble does not flush until they add up to half a full one, so a store that rejected writes based
// on their number would never recover.
//
// Pebble's metrics include the size, but reading them can block on a lock that is held while the
// MANIFEST syncs. CheckDisk therefore reads them instead. It is triggered when enough has been
// committed to matter, and after a flush.
func (s *Store) WriteStalled() bool {
	if s.metrics.commitBytes.Load() >= s.nextStallCheck.Load() {
		if s.o.Simulated {
			s.checkMemTables(s.db.Metrics())
		} else if !s.memTablesFull.Load() { // if they are full, the next flush triggers the check
			s.checkNow.Give()
		}
	}
	return s.stalled.Load() || s.l0Deep.Load() || s.memTablesFull.Load() || s.diskFull.Waiting() ||
		s.journal.log.Load().Backlogged()
}

// MaxMemTables bounds memtable memory, in multiples of Options.MemTableBytes.
const MaxMemTables = memTableStopWrites

// checkMemTables turns backpressure on or off according to the total memtable size.
func (s *Store) checkMemTables(m *pebble.Metrics) {
	written := s.metrics.commitBytes.Load()
	limit := uint64(memTableStopWrites) * s.o.MemTableBytes
	size := m.MemTable.Size
	if size > 2*s.o.MemTableBytes {
		s.pacer.flushUntil.Store(0)
	}
	if size >= limit {
		if !s.memTablesFull.Swap(true) {
			// check again: a flush that finished before the flag was set did not trigger a check
			s.checkNow.Give()
		}
		return
	}
	s.memTablesFull.Store(false)
	// A committed byte takes more than one byte in a memtable, and several for small records. To
	// leave a margin for this overhead and for a delayed check, check again once a sixteenth of the
	// remaining space has been committed.
	s.nextStallCheck.Store(written + max((limit-size)/16, minStallSlack))
}

// checkPressure updates backpressure from the memtable size and, with hysteresis, from the depth of
// L0.
func (s *Store) checkPressure(m *pebble.Metrics) {
	s.checkMemTables(m)
	switch depth := m.Levels[0].Sublevels; {
	case s.o.Simulated: // the simulator controls compaction
	case depth >= l0Refuse && !s.l0Deep.Swap(true):
		s.o.Logger.Warn("L0 has too many sublevels; applying backpressure to writes", "sublevels", depth)
	case depth < l0Accept && s.l0Deep.Swap(false):
		s.o.Logger.Info("L0 compaction has caught up; accepting writes again", "sublevels", depth)
	}
}
