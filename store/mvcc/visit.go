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
	var e entry
	for it.first(ts); it.it.Valid(); {
		key, newest, _ := DecodeKey(it.it.Key()) // visible reports a key that cannot be decoded
		it.visited++
		deleted, found, err := it.visible(key, newest, ts, &e)
		if err != nil {
			return fmt.Errorf("scan: %w", err)
		} else if !found {
			continue
		}
		if e.version.LiveAt(ts) && !visit(e.key, e.version.Value) {
			return nil
		}
		it.next(e.key, deleted)
	}
	if err := it.it.Error(); err != nil {
		return fmt.Errorf("scan: %w", err)
	}
	return nil
}
