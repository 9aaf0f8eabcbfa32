package store

import (
	"cmp"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// PutMark stages the mark of a dormant replica (package dormant), which stands for its other
// records at startup. An empty mark deletes it.
func (st *State) PutMark(b *Batch, r ids.RangeID, mark string) error {
	if mark == "" {
		return b.b.Delete(keys.Range(r, keys.RangeMark), nil)
	}
	return b.b.Set(keys.Range(r, keys.RangeMark), []byte(mark), nil)
}

// Retained describes the entries of a log that no group uses.
type Retained struct {
	Bytes   int64     // 0 if it has none
	First   ids.Index // the first of them
	Segment uint32    // the oldest journal segment that has one; see Store.OldSegments
}

// Release frees the index of a closed log, or shrinks it if the log has entries. Log.Group loads
// the log again. The caller must see to it that the entries do not keep their segments forever.
func (l *Log) Release(r ids.RangeID) Retained {
	l.s.logs.mu.Lock()
	defer l.s.logs.mu.Unlock()
	x := l.s.logs.indexes[r]
	if x == nil || len(x.locs) == 0 {
		delete(l.s.logs.indexes, r)
		return Retained{}
	}
	x.terms, x.locs = slices.Clone(x.terms), slices.Clone(x.locs)
	oldest := slices.MinFunc(x.locs, func(a, b entryLoc) int {
		return cmp.Compare(a.Segment, b.Segment)
	})
	return Retained{x.bytes, ids.Index(x.trunc.index + 1), oldest.Segment}
}

// releaseReplayed frees the truncated entries of a dormant replica that the journal's replay has
// found. Only loading the log shows which they are, and rewriteUnloaded would copy them forever. An
// unreadable log is left for its group to report.
func (s *Store) releaseReplayed(r ids.RangeID) Retained {
	s.logs.mu.Lock()
	found := s.logs.replayed[r] != nil
	s.logs.mu.Unlock()
	if !found {
		return Retained{}
	}
	g, err := s.Log().Group(r)
	if err != nil {
		return Retained{}
	}
	g.Close()
	return s.Log().Release(r)
}
