package ranges

import (
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/store/mvcc/gaps"
)

// Reads of spans skip the runs of deleted keys that earlier ones have found. Package gaps has the
// safety argument, of which a replica's duties are in applyKind, Applied and publish.

// minGapKeys is the lowest gaps.Cache.MinKeys that Config.Pieces may cause.
const minGapKeys = 2

func (t *Table) configureGaps() {
	t.gaps.Keys, t.gaps.MaxBytes = mvcc.WrittenKeys, gaps.MaxBytes
	t.gaps.MinKeys = max(t.cfg.piece(gaps.MinKeys), minGapKeys)
}

// openGaps returns a reader of the replica's gaps, or nil if the data in [lower, upper) is not its
// own, as when a job outlives a split. The caller must have waited for the writes that it needs to
// see. It is safe for concurrent use.
func (r *Replica) openGaps(lower, upper []byte) *gaps.Reader {
	if r.sleeper.mark != nil {
		return nil // nothing would remove a view's gaps
	}
	g := r.gaps.Open(&r.table.gaps)
	if now, there := r.afterOpen(); !there || !now.desc.HoldsSpan(lower, upper) {
		g.Close()
		return nil
	}
	return g
}

// openSpan opens an iterator that skips the replica's gaps. The rules of openGaps apply.
func (r *Replica) openSpan(lower, upper []byte) (*mvcc.Iterator, error) {
	g := r.openGaps(lower, upper)
	return mvcc.NewSkippingIterator(r.table.cfg.Store.State().DB(), lower, upper, g)
}

// keepsData reports whether nothing but write batches changed the data between two states.
func (s *state) keepsData(old *state) bool {
	return s.bounds == old.bounds && s.grown == old.grown && !s.destroyed
}
