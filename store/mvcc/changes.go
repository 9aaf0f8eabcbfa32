package mvcc

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sort"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/batchrepr"
	"github.com/cockroachdb/pebble/v2/cockroachkvs"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// Change is a written version: a value or a deletion.
type Change struct {
	Key       []byte
	Value     []byte
	Timestamp hlc.Timestamp
	Expiry    int64
	Deleted   bool
	Marks     rows.Marks

	omitted uint32 // stored size of a value that a ChangeIndex omitted
}

// changeBytes is the approximate memory overhead of a change, excluding its key and value.
const changeBytes = 64

// Bytes returns the size of the change in memory.
func (c *Change) Bytes() int { return len(c.Key) + len(c.Value) + changeBytes }

// SortChanges sorts by version, and by key within a version.
func SortChanges(list []Change) {
	slices.SortFunc(list, func(a, b Change) int {
		if d := cmp.Compare(a.Timestamp, b.Timestamp); d != 0 {
			return d
		}
		return bytes.Compare(a.Key, b.Key)
	})
}

// AppendChanges appends the versions that an encoded engine batch writes, in batch order. They
// alias the batch. Engine deletions are skipped, because they only remove garbage.
func AppendChanges(dst []Change, batch []byte) ([]Change, error) {
	r := batchrepr.Read(batch)
	for {
		kind, engineKey, raw, ok, err := r.Next()
		if err != nil {
			return dst, fmt.Errorf("read changes from batch: %w", err)
		}
		if !ok {
			return dst, nil
		}
		if kind != pebble.InternalKeyKindSet {
			continue
		}
		key, ts, ok := DecodeKey(engineKey)
		if !ok {
			continue // not a version
		}
		v, err := DecodeValue(raw)
		if err != nil {
			return dst, err
		}
		dst = append(dst, Change{
			Key: key, Value: v.Value, Timestamp: ts, Expiry: v.Expiry, Deleted: v.Tombstone,
			Marks: v.Marks,
		})
	}
}

// WrittenKeys visits the keys to which an encoded engine batch adds a version. They alias the
// batch. It stops at a malformed record, since the engine would refuse such a batch.
func WrittenKeys(batch []byte, visit func(key []byte)) {
	for r := batchrepr.Read(batch); ; {
		kind, engineKey, _, ok, _ := r.Next()
		if !ok {
			return
		}
		if key, _, ok := DecodeKey(engineKey); ok && kind == pebble.InternalKeyKindSet {
			visit(key)
		}
	}
}

// ChangeIndex lists a span's changes in version order. The engine is ordered by key, so each page
// of changes would cost a scan of the span. The index omits all but small values, which lets one
// scan serve many pages.
type ChangeIndex struct {
	// Changes holds all changes up to Upto. Read them through a ChangePage, which loads the values.
	Changes []Change
	Upto    hlc.Timestamp
	Bytes   int // memory used by Changes
	Visited int // engine keys that the scan visited
}

// maxIndexedValue is the size of the largest stored value that an index holds inline, which saves a
// seek later.
const maxIndexedValue = 64

// IndexChanges indexes the versions in (after, upto] of the keys in [start, end). If the index
// would exceed maxBytes, it keeps the changes of only the oldest timestamps (at least one, and
// never part of one) and lowers Upto. The scan skips blocks with no version in the interval, and
// its memory is bounded by twice maxBytes and the changes of the largest single timestamp.
//
// REQUIRES: there will be no more writes at or below upto. The index is complete only above the
// garbage collection threshold.
func IndexChanges(
	r Reader, start, end []byte, after, upto hlc.Timestamp, maxBytes int,
) (ChangeIndex, error) {
	upto = min(upto, hlc.MaxTimestamp-1) // the filter's bound is exclusive
	if after >= upto {
		return ChangeIndex{Upto: upto}, nil
	}
	filter := cockroachkvs.NewMVCCTimeIntervalFilter(uint64(after)+1, uint64(upto))
	it, err := newPebbleIterator(r, start, end, []sstable.BlockPropertyFilter{filter})
	if err != nil {
		return ChangeIndex{}, fmt.Errorf("read changes: %w", err)
	}
	limit := max(maxBytes, 1)
	c := changeScan{after: after, upto: upto, maxBytes: limit, full: 2 * limit}
	err = c.read(it)
	if closeErr := it.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return ChangeIndex{}, fmt.Errorf("read changes: %w", err)
	}
	c.cut()
	// Clone the list to drop its spare capacity, which Bytes does not count.
	return ChangeIndex{slices.Clone(c.list), c.upto, c.bytes, c.visited}, nil
}

// ChangePage collects the changes in [Start, End) after a timestamp. It never splits the changes of
// one timestamp, and holds at most MaxBytes unless the first timestamp's changes exceed that.
type ChangePage struct {
	Start, End []byte
	MaxBytes   int
	// Reached is the timestamp up to which the page is complete. It advances as changes are added.
	Reached hlc.Timestamp
	// Changes holds the page's changes; large values are missing until Load is called. The changes
	// share memory with the lists given to Add.
	Changes []Change
	Full    bool // the changes at the next timestamp did not fit

	bytes int
}

// Add adds changes from a sorted list, which must contain all of the span's changes in (Reached,
// upto].
func (p *ChangePage) Add(list []Change, upto hlc.Timestamp) {
	i := sort.Search(len(list), func(i int) bool { return list[i].Timestamp > p.Reached })
	for !p.Full && i < len(list) && list[i].Timestamp <= upto {
		version, before := list[i].Timestamp, len(p.Changes)
		for ; i < len(list) && list[i].Timestamp == version; i++ {
			c := &list[i]
			if bytes.Compare(p.Start, c.Key) <= 0 && bytes.Compare(c.Key, p.End) < 0 {
				p.Changes = append(p.Changes, *c)
				p.bytes += c.Bytes() + int(c.omitted)
			}
		}
		if before > 0 && len(p.Changes) > before && p.bytes > p.MaxBytes {
			p.Changes, p.Full = p.Changes[:before], true
		} else {
			p.Reached = version
		}
	}
	if !p.Full {
		p.Reached = max(p.Reached, upto)
	}
}

// ErrCollected means that a version listed in a ChangeIndex has since been garbage collected.
var ErrCollected = errors.New("an indexed version was garbage collected")

// Load reads the values that an index omitted.
func (p *ChangePage) Load(it *Iterator) error {
	for i := range p.Changes {
		c := &p.Changes[i]
		if c.omitted == 0 {
			continue
		}
		v, _, err := it.Get(c.Key, c.Timestamp)
		if err != nil {
			return fmt.Errorf("read changes: %w", err)
		}
		if v.Timestamp != c.Timestamp {
			return ErrCollected
		}
		c.Value, c.Expiry, c.Deleted, c.omitted = bytes.Clone(v.Value), v.Expiry, v.Tombstone, 0
		c.Marks = v.Marks
	}
	return nil
}

// Changes returns one page of the versions in (after, upto] of the keys in [start, end). The page
// is complete up to reached. Each call scans the span; to read many pages, keep a ChangeIndex.
//
// REQUIRES: there will be no more writes at or below upto, and the garbage collection threshold is
// not above after.
func Changes(
	r Reader, start, end []byte, after, upto hlc.Timestamp, maxBytes int,
) (list []Change, reached hlc.Timestamp, err error) {
	index, err := IndexChanges(r, start, end, after, upto, maxBytes)
	if err != nil {
		return nil, 0, err
	}
	page := ChangePage{Start: start, End: end, MaxBytes: maxBytes, Reached: min(after, index.Upto)}
	page.Add(index.Changes, index.Upto)
	it, err := NewIterator(r, start, end)
	if err != nil {
		return nil, 0, fmt.Errorf("read changes: %w", err)
	}
	if err := errors.Join(page.Load(it), it.Close()); err != nil {
		return nil, 0, err
	}
	return page.Changes, page.Reached, nil
}

// changeScan holds the state of IndexChanges.
type changeScan struct {
	after, upto hlc.Timestamp // upto is lowered when the list gets too large
	maxBytes    int
	list        []Change
	bytes       int
	full        int // size at which the list is trimmed
	visited     int
}

func (c *changeScan) read(it *pebble.Iterator) error {
	steps := 0 // number of versions above upto skipped for the current key
	var seek []byte
	for it.First(); it.Valid(); c.visited++ {
		key, ts, ok := DecodeKey(it.Key())
		switch {
		case !ok:
			return fmt.Errorf("%w: span contains an unversioned key", ErrCorrupt)
		case ts <= c.after:
			steps = 0
			it.NextPrefix()
			continue
		case ts > c.upto && steps < maxSteps:
			steps++
			it.Next()
			continue
		case ts > c.upto:
			steps = 0
			seek = AppendKey(seek[:0], key, c.upto)
			it.SeekGE(seek)
			continue
		}
		steps = 0
		if err := c.take(it, key, ts); err != nil {
			return err
		}
		it.Next()
	}
	return it.Error()
}

// take appends the version at the iterator's position to the list. When the list reaches twice the
// limit, the newer half is dropped. If the changes at a single timestamp exceed the limit, the list
// may double before the next trim, so each byte is sorted a bounded number of times.
func (c *changeScan) take(it *pebble.Iterator, key []byte, ts hlc.Timestamp) error {
	ch := Change{Timestamp: ts}
	if stored := it.LazyValue(); stored.Len() > maxIndexedValue {
		ch.Key, ch.omitted = bytes.Clone(key), uint32(stored.Len())
	} else {
		e, err := currentEntry(it)
		if err != nil {
			return err
		}
		both, n := slices.Concat(e.key, e.version.Value), len(e.key)
		ch.Key, ch.Value, ch.Deleted = both[:n:n], both[n:], e.version.Tombstone
		ch.Expiry, ch.Marks = e.version.Expiry, e.version.Marks
	}
	c.list = append(c.list, ch)
	c.bytes += ch.Bytes()
	if c.bytes > c.full {
		c.cut()
		c.full = 2 * max(c.maxBytes, c.bytes)
	}
	return nil
}

// cut sorts the list and drops the newest versions beyond the limit.
func (c *changeScan) cut() {
	SortChanges(c.list)
	kept, at := 0, hlc.Timestamp(0)
	for i := range c.list {
		ch := &c.list[i]
		if ch.Timestamp != at && kept+ch.Bytes() > c.maxBytes && i > 0 {
			clear(c.list[i:])
			c.list, c.upto, c.bytes = c.list[:i], at, kept
			return
		}
		at = ch.Timestamp
		kept += ch.Bytes()
	}
	c.bytes = kept
}
