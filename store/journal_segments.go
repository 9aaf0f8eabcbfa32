package store

import (
	"maps"
	"slices"

	"go.etcd.io/raft/v3/raftpb"
)

// segmentUse tracks the references that prevent a segment from being deleted.
type segmentUse struct {
	// needed holds, for each slot, the sequence number of the last commit that is stored in the
	// segment or refers to it.
	needed  [journalSlots]uint64
	entries int    // live Raft log entries
	written int64  // entries that were ever stored in it
	bytes   int64  // total size of those entries
	freed   uint64 // last record that freed an entry; must be durable before deletion
}

// use returns a segment's usage. The caller holds mu.
func (j *journal) use(segment uint32) *segmentUse {
	u := j.uses[segment]
	if u == nil {
		u = &segmentUse{}
		j.uses[segment] = u
	}
	return u
}

// Segment sizes. Simulated stores use small segments, so that even short runs exercise segment
// deletion.
const (
	segmentBytes          = 64 << 20
	simulatedSegmentBytes = 128 << 10
)

func (s *Store) segmentBytes() int {
	if s.o.Simulated {
		return simulatedSegmentBytes
	}
	return segmentBytes
}

// DeleteObsoleteSegments deletes the journal segments that are no longer needed. Reclaim also calls
// it.
func (s *Store) DeleteObsoleteSegments() error {
	j := &s.journal
	log := j.log.Load()
	flushed, _, err := s.flushed()
	if err != nil {
		return err
	}
	s.unflushed.advance(j, &flushed)
	durable, newest, before := log.Durable(), log.Newest(), log.Oldest()
	j.mu.Lock() // lock order: the log's lock, then this one
	for ; before < newest; before++ {
		if u := j.uses[before]; u != nil &&
			(u.entries > 0 || u.freed > durable || !u.flushed(&flushed)) {
			break
		}
	}
	j.classify(before, newest, &flushed, s.JournalBudget())
	j.mu.Unlock()
	if _, err := log.DeleteBefore(before); err != nil {
		return err
	}
	j.deleteUses(log.Oldest())
	return s.rewriteUnloaded()
}

// deleteUses drops the usage records of all segments numbered lower than before.
func (j *journal) deleteUses(before uint32) {
	j.mu.Lock()
	defer j.mu.Unlock()
	maps.DeleteFunc(j.uses, func(n uint32, _ *segmentUse) bool { return n < before })
}

// rewriteUnloaded rewrites the old entries of logs that no group has loaded. Except during startup,
// these are logs that have lost entries, whose groups may stay halted for a long time. Gaps are
// preserved, so that such a log is never mistaken for a complete one.
func (s *Store) rewriteUnloaded() error {
	old := s.journal.old.Load()
	if old == 0 {
		return nil
	}
	b := s.NewBatch()
	defer b.Close()
	l := &s.logs
	l.mu.Lock() // held until the commit, so that these logs cannot be loaded or dropped
	defer l.mu.Unlock()
	var rewritten []*replayedEntry
	size := uint32(0)
	for _, r := range slices.Sorted(maps.Keys(l.replayed)) {
		log := l.replayed[r]
		for i := range log.entries {
			e := &log.entries[i]
			if e.Segment >= old || size >= rewriteBytes {
				continue
			}
			index := e.index
			entry, err := s.readEntry(index, e.entryLoc)
			if err != nil {
				s.entryFailed(index, e.entryLoc, err)
				continue // leave the unreadable entry in its old segment
			}
			// Use a temporary single-entry index, in which the commit records the entry's new
			// location.
			x := &logIndex{trunc: entryID{index: index - 1}, locs: []entryLoc{e.entryLoc}}
			b.logs = append(b.logs, logChange{
				kind: logRewrite, r: r, g: &GroupLog{logIndex: x}, entries: []*raftpb.Entry{entry},
			})
			b.free(e.entryLoc)
			rewritten, size = append(rewritten, e), size+e.size
		}
	}
	if err := s.CommitNoSync(b); err != nil {
		return err
	}
	for i, e := range rewritten {
		e.entryLoc = b.logs[i].g.locs[0]
	}
	return nil
}

func (j *journal) setMinRewriteBytes(bytes int64) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.minRewriteBytes = bytes
}

// hold adds a live entry of the given size to the segment's usage, or subtracts one if size is
// negative.
func (u *segmentUse) hold(size int) {
	if u.bytes += int64(size); size < 0 {
		u.entries--
	} else {
		u.entries++
		u.written++
	}
}

func (u *segmentUse) flushed(slots *[journalSlots]uint64) bool {
	for i, n := range u.needed {
		if n > slots[i] {
			return false
		}
	}
	return true
}
