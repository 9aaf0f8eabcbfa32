package mvcc

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/store/mvcc/gaps"
)

// A walk visits the keys of a span in order. All walks move from key to key through this file,
// which seeks past the known runs of deleted keys (package gaps).

// NewSkippingIterator is like NewIterator, but its walks use and extend a replica's gaps. It takes
// over g, which may be nil, and closes it with the iterator or after an error.
func NewSkippingIterator(r Reader, lower, upper []byte, g *gaps.Reader) (*Iterator, error) {
	it, err := NewIterator(r, lower, upper)
	if err == nil {
		it.gaps = g
	} else if g != nil {
		g.Close()
	}
	return it, err
}

// Deleted returns the number of deleted keys that a skipping iterator has stepped over.
func (it *Iterator) Deleted() int {
	if it.gaps == nil {
		return 0
	}
	return it.gaps.Stepped()
}

// walk describes the current walk.
type walk struct {
	start, end []byte        // an empty end means unbounded
	skipsUpto  hlc.Timestamp // the walk may skip tombstones at or below this
	reverse    bool
}

// first moves to the first key of the span that narrow has set.
func (it *Iterator) first(skipsUpto hlc.Timestamp) bool {
	it.walk.skipsUpto, it.walk.reverse = skipsUpto, false
	if it.gaps != nil {
		if to := it.gaps.Start(it.walk.start, skipsUpto, false); to != nil {
			return it.skip(it.walk.start, to)
		}
	}
	return it.it.First()
}

// last moves to the oldest version of the span's last key.
func (it *Iterator) last(skipsUpto hlc.Timestamp) bool {
	it.walk.skipsUpto, it.walk.reverse = skipsUpto, true
	if it.gaps != nil {
		if to := it.gaps.Start(it.walk.end, skipsUpto, true); to != nil {
			return it.skip(it.walk.end, to)
		}
	}
	return it.it.Last()
}

// jump continues the walk at a later position. It learns nothing about the keys in between.
func (it *Iterator) jump(to []byte) bool {
	if it.gaps != nil {
		if further := it.gaps.Start(to, it.walk.skipsUpto, it.walk.reverse); further != nil {
			return it.skip(to, further)
		}
	}
	return it.moveTo(to)
}

// deletedAt returns the argument of next for a key whose newest version is v.
func deletedAt(v *Version) hlc.Timestamp {
	if v.Tombstone {
		return v.Timestamp
	}
	return 0
}

// next moves from a version of key to the following key. deleted is as for gaps.Reader.Pass.
func (it *Iterator) next(key []byte, deleted hlc.Timestamp) bool {
	if it.skipsAfter(key, deleted) {
		return it.it.Valid()
	}
	return it.it.NextPrefix()
}

// skipsAfter passes a key, and reports whether it has moved the iterator across a gap.
func (it *Iterator) skipsAfter(key []byte, deleted hlc.Timestamp) bool {
	if it.gaps == nil {
		return false
	}
	to := it.gaps.Pass(key, deleted)
	if to == nil {
		return false
	}
	if invariant.Enabled && !it.walk.reverse {
		key = append(bytes.Clone(key), 0)
	}
	it.skip(key, to)
	return true
}

// skip seeks from one position to another.
func (it *Iterator) skip(from, to []byte) bool {
	if invariant.Enabled {
		it.assertGap(from, to)
	}
	return it.moveTo(to)
}

// moveTo moves to the first key beyond a position, in the direction of the walk.
func (it *Iterator) moveTo(to []byte) bool {
	if it.key = AppendKey(it.key[:0], to, 0); it.walk.reverse {
		return it.it.SeekLT(it.key)
	}
	return it.it.SeekGE(it.key)
}

// assertGap checks a skip with a plain scan of the same view.
func (it *Iterator) assertGap(start, end []byte) {
	w := &it.walk
	if w.reverse {
		start, end = end, start
	}
	if bytes.Compare(start, w.start) < 0 {
		start = w.start
	}
	if len(w.end) > 0 && bytes.Compare(end, w.end) > 0 {
		end = w.end
	}
	if bytes.Compare(start, end) >= 0 {
		return
	}
	plain, err := it.it.Clone(pebble.CloneOptions{IterOptions: &pebble.IterOptions{
		LowerBound: AppendKey(nil, start, 0), UpperBound: AppendKey(nil, end, 0),
	}})
	if err != nil {
		return
	}
	defer func() { _ = plain.Close() }() // a disk error proves nothing about the gap
	for ok := plain.First(); ok; ok = plain.NextPrefix() {
		e, err := currentEntry(plain)
		if v := &e.version; err == nil && (!v.Tombstone || v.Timestamp > w.skipsUpto) &&
			!it.gaps.Written(e.key) {
			invariant.Failf("a read at %d skipped a key's version at %d (tombstone: %v)", w.skipsUpto, v.Timestamp, v.Tombstone)
		}
	}
}

// visible sets e to the current key's newest version at or below ts, and returns the argument of
// next. If it finds none, it has moved to the following key. An entry is too large to return for
// each row.
func (it *Iterator) visible(
	key []byte, newest, ts hlc.Timestamp, e *entry,
) (deleted hlc.Timestamp, found bool, err error) {
	if newest > ts && !it.descend(key, ts) {
		return 0, false, nil
	}
	if err = e.read(it.it); newest <= ts {
		deleted = deletedAt(&e.version)
	}
	return deleted, err == nil, err
}

// EachNewest calls visit with the newest version of each key in [start, end), in order, until it
// returns false. It may omit keys whose newest version is a tombstone at or below ts. The slices
// are valid only during the call, which must not use the iterator.
func (it *Iterator) EachNewest(
	start, end []byte, ts hlc.Timestamp, visit func(key, value []byte, newest Newest) bool,
) error {
	for ok := it.narrow(start, end) && it.first(ts); ok; {
		e, err := currentEntry(it.it)
		if err != nil {
			return fmt.Errorf("scan: %w", err)
		}
		if !visit(e.key, e.version.Value, e.newest()) {
			return nil
		}
		ok = it.next(e.key, deletedAt(&e.version))
	}
	if err := it.it.Error(); err != nil {
		return fmt.Errorf("scan: %w", err)
	}
	return nil
}

// withClone calls f with an iterator over [start, end) that shares this one's view and gaps. A
// filter, if not nil, may hide keys and show collected versions, so its walks must add no gaps.
func (it *Iterator) withClone(
	start, end []byte, filter sstable.BlockPropertyFilter, f func(*Iterator) error,
) error {
	options := &pebble.IterOptions{
		LowerBound: AppendKey(nil, start, 0), UpperBound: AppendKey(nil, end, 0),
	}
	if filter != nil {
		options.PointKeyFilters = []sstable.BlockPropertyFilter{filter}
	}
	clone, err := it.it.Clone(pebble.CloneOptions{IterOptions: options})
	if err != nil {
		return err
	}
	err = f(&Iterator{it: clone, gaps: it.gaps, walk: walk{start: start, end: end}})
	return errors.Join(err, clone.Close())
}
