package store

import (
	"slices"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Cached is like Entries, but returns nothing instead of reading the journal.
func (g *GroupLog) Cached(lo, hi, maxSize uint64) []*raftpb.Entry {
	if !g.s.cache.has(&g.ring, lo) {
		return nil
	}
	if entries, from := g.s.cache.read(&g.ring, lo, hi, &sizeLimit{left: maxSize}); from == lo {
		return entries
	}
	return nil
}

// Uncache drops the entries up to index from the cache. They stay in the log.
func (g *GroupLog) Uncache(index ids.Index) { g.s.cache.truncate(&g.ring, uint64(index)) }

// Fetch is a run of entries that any goroutine can read from the journal.
type Fetch struct {
	First, Last uint64
	Bytes       int

	s    *Store
	locs []entryLoc
}

// PlanFetch selects the entries of [first, last] that fit in maxBytes, but at least one. It does no
// I/O. REQUIRES: those entries are in the log, and applied.
func (g *GroupLog) PlanFetch(first, last uint64, maxBytes int) Fetch {
	locs := g.locs[first-g.trunc.index-1 : last-g.trunc.index]
	n, bytes := 1, int(locs[0].size)
	for ; n < len(locs) && bytes+n*entryOverhead+int(locs[n].size) <= maxBytes; n++ {
		bytes += int(locs[n].size)
	}
	return Fetch{first, first + uint64(n) - 1, bytes, g.s, slices.Clone(locs[:n])}
}

// Read returns the entries before the first that it cannot read. That is not evidence of a disk
// fault, because the entry may have been truncated or rewritten meanwhile. GroupLog.Entries tells.
func (f Fetch) Read() []*raftpb.Entry {
	entries := make([]*raftpb.Entry, 0, len(f.locs))
	for i, p := range f.locs {
		e, err := f.s.readEntry(f.First+uint64(i), p)
		if err != nil {
			break
		}
		entries = append(entries, e)
	}
	return entries
}
