package ranges

import (
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// readView holds the iterators that a batch of reads shares. Pebble has no filters for memtables,
// and searching them is a quarter to a half of the cost of a get. A get whose key has no unflushed
// write therefore uses an iterator over the flushed tables alone.
//
// That iterator sees the same versions of the key as one over the whole engine. A read opens its
// view only after every write that it must see was committed to the store, and Tables.HasAll covers
// all commits before its call. A write that is committed later is above the read's timestamp. For
// the checks in Replica.afterOpen, both iterators are opened before the state is loaded.
type readView struct {
	all     *mvcc.Iterator // nil if no read needs it
	flushed *mvcc.Iterator // nil if no read can use it
}

// open gives each read an iterator with the given bounds. The caller must close the view, even
// after an error.
func (v *readView) open(state *store.State, list []*read, lower, upper []byte) (err error) {
	tables := state.Tables()
	for _, rd := range list {
		// Other verbs read more than the key of their request.
		if rd.req.Verb == kv.VerbGet && tables.HasAll(rd.req.Key) {
			if v.flushed == nil {
				v.flushed, err = mvcc.NewIterator(tables, lower, upper)
			}
			rd.it = v.flushed
		} else {
			if v.all == nil {
				v.all, err = mvcc.NewIterator(state.DB(), lower, upper)
			}
			rd.it = v.all
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// closeView closes a view's iterators.
func (t *Table) closeView(v *readView) {
	for _, it := range [...]*mvcc.Iterator{v.all, v.flushed} {
		if it == nil {
			continue
		}
		if err := it.Close(); err != nil && !store.IsDiskError(err) {
			// the store logs disk errors itself
			t.cfg.Logger.Error("cannot close an iterator", "error", err)
		}
	}
}
