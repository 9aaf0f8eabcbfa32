package store

import (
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

// Forget frees the index of a closed log, if it has no entries. Log.Group rebuilds it.
func (l *Log) Forget(r ids.RangeID) {
	l.s.logs.mu.Lock()
	defer l.s.logs.mu.Unlock()
	if x := l.s.logs.indexes[r]; x != nil && len(x.locs) == 0 {
		delete(l.s.logs.indexes, r)
	}
}

// releaseReplayed frees the entries of a dormant replica that the journal's replay has found. They
// are all truncated, but only loading the log shows that, and rewriteUnloaded would copy them
// forever. An unreadable log is left for its group to report.
func (s *Store) releaseReplayed(r ids.RangeID) {
	s.logs.mu.Lock()
	found := s.logs.replayed[r] != nil
	s.logs.mu.Unlock()
	if !found {
		return
	}
	if g, err := s.Log().Group(r); err == nil {
		g.Close()
		s.Log().Forget(r)
	}
}
