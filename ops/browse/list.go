package browse

import (
	"bytes"
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

const (
	// A page of a listing ends at the first of these limits.
	maxPageItems = 100
	maxPageBytes = 1 << 20
	maxPageTime  = 500 * time.Millisecond
	// seekFolders reads between minBatch and maxPageItems+1 keys at a time.
	minBatch = 8

	folderDelimiter = "/"
)

// Item is a key without its value, or a folder: a prefix that ends with a slash.
type Item struct {
	Entry
	Folder bool
}

// after returns the lowest key that follows the item, or nothing if there is none.
func (i Item) after() []byte {
	if i.Folder {
		return client.PrefixEnd(i.Key)
	}
	return successor(i.Key)
}

// List returns a page of the keys and folders directly below a prefix, in key order, starting at
// from. next is the start of the following page, or empty. Its cost does not depend on the folders'
// sizes.
func (s *Store) List(ctx context.Context, prefix, from []byte) (
	items []Item, next []byte, err error,
) {
	began, size := time.Now(), 0
	late := func() bool { return time.Since(began) > maxPageTime }
	for _, sp := range s.spans(prefix) {
		if bytes.Compare(from, sp.start) < 0 {
			from = sp.start
		}
		if !sp.holds(from) {
			continue
		}
		if len(items) > 0 && late() {
			return items, from, nil
		}
		// The extra item shows whether another page follows.
		limit := maxPageItems + 1 - len(items)
		found, cut, err := s.list(ctx, prefix, span{from, sp.end}, limit, late)
		if err != nil {
			return nil, nil, err
		}
		for _, item := range found {
			if len(items) == maxPageItems || size > maxPageBytes {
				return items, from, nil
			}
			items, size, from = append(items, item), size+len(item.Key), item.after()
			if len(from) == 0 {
				return items, nil, nil
			}
		}
		if cut {
			return items, from, nil
		}
	}
	return items, nil, nil
}

// list returns the first items of a span, at least limit of them unless those are all. cut is set
// if it has stopped after an item because it was late.
func (s *Store) list(ctx context.Context, prefix []byte, sp span, limit int, late func() bool) (
	items []Item, cut bool, err error,
) {
	if n, ok := s.reader.(*native); ok {
		delimiter := client.WithDelimiter(prefix, []byte(folderDelimiter))
		items, err = n.items(ctx, sp, client.WithLimit(limit), delimiter)
		return items, false, err
	}
	return s.seekFolders(ctx, prefix, sp, limit, late)
}

// seekFolders is list for the readers without a delimiter: the etcd API, and a replica that has no
// quorum. It starts a new scan after each large folder.
func (s *Store) seekFolders(
	ctx context.Context, prefix []byte, sp span, limit int, late func() bool,
) (items []Item, cut bool, err error) {
	for batch := limit; len(items) < limit && sp.holds(sp.start); {
		if len(items) > 0 && late() {
			return items, true, nil
		}
		entries, err := s.reader.scan(ctx, sp.start, sp.end, batch)
		if err != nil || len(entries) == 0 {
			return items, false, err
		}
		before := len(items)
		for _, e := range entries {
			if bytes.Compare(e.Key, sp.start) < 0 {
				continue // in the last folder
			}
			item := Item{Entry: e}
			if i := bytes.Index(e.Key[len(prefix):], []byte(folderDelimiter)); i >= 0 {
				item = Item{Entry{Key: e.Key[:len(prefix)+i+len(folderDelimiter)]}, true}
			}
			if items, sp.start = append(items, item), item.after(); len(sp.start) == 0 {
				return items, false, nil
			}
		}
		batch = min(minBatch*(len(items)-before), limit)
	}
	return items, false, nil
}
