package mvcc

import (
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Visit calls visit with each row of [start, end) that is live at ts, in order, until it returns
// false. Unlike Scan, it copies nothing: the slices are valid only during the call, which must not
// use the iterator.
func (it *Iterator) Visit(
	start, end []byte, ts hlc.Timestamp, visit func(key, value []byte) bool,
) error {
	if !it.narrow(start, end) {
		return nil
	}
	for it.it.First(); it.it.Valid(); {
		// currentEntry reports a key that cannot be decoded.
		if key, at, ok := DecodeKey(it.it.Key()); ok && at > ts && !it.descend(key, ts) {
			continue // no version is old enough; the iterator is at the next key
		}
		e, err := currentEntry(it.it)
		if err != nil {
			return fmt.Errorf("scan: %w", err)
		}
		if e.version.LiveAt(ts) && !visit(e.key, e.version.Value) {
			return nil
		}
		it.it.NextPrefix()
	}
	if err := it.it.Error(); err != nil {
		return fmt.Errorf("scan: %w", err)
	}
	return nil
}
