package mvcc

import (
	"bytes"
	"fmt"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc/gaps"
)

// Reader is the source of versions: *pebble.DB or *pebble.Snapshot.
type Reader interface {
	// NewIter opens an iterator; the options are not kept.
	NewIter(o *pebble.IterOptions) (*pebble.Iterator, error)
}

// Newest describes the newest version of a key, which a write needs to compute its statistics
// delta. The zero value means that the key has no versions.
type Newest struct {
	Found      bool
	Tombstone  bool
	Marks      rows.Marks
	Timestamp  hlc.Timestamp
	Identity   kv.Identity // write ID; its Floor field is not stored
	Expiry     int64       // 0 for a tombstone
	KeyBytes   int64       // encoded size
	ValueBytes int64       // header and value
}

// OfLock reports whether the key has a value that belongs to a lock or an election.
func (n *Newest) OfLock() bool { return n.Marks.OfLock() && !n.Tombstone }

// Probe holds the information about a key that is needed to evaluate a write.
type Probe struct {
	// Newest is the key's newest version, even if it is at or below the write ID's Floor.
	Newest Newest
	// Duplicate is set if a version above the write ID's Floor carries that write ID, meaning that
	// the write was already applied at DuplicateAt.
	Duplicate   bool
	DuplicateAt hlc.Timestamp
}

// inlineKey is the size of the key buffer embedded in an Iterator, which avoids allocating for
// short keys.
const inlineKey = 96

// Iterator reads versions through one reusable Pebble iterator, so Get and Probe do not allocate in
// the steady state. It sees the state as of its creation and is not safe for concurrent use. It
// pins memtables and files, so close it before blocking.
type Iterator struct {
	it       *pebble.Iterator
	lower    []byte // inclusive; empty means unbounded
	upper    []byte // exclusive
	narrowed bool   // a scan has narrowed the Pebble iterator's bounds
	key      []byte // scratch: the engine key of a seek
	saved    []byte // scratch: a scan's current key
	value    []byte // scratch: a value copied before the iterator moved on
	keyBuf   [inlineKey]byte
	gaps     *gaps.Reader // may be nil
	walk     walk
	visited  int // see Visited
}

// NewIterator returns an iterator over the versions of the internal keys in [lower, upper). It
// copies the bounds; an empty upper means unbounded. Reading a key outside the bounds returns an
// error rather than "not found".
func NewIterator(r Reader, lower, upper []byte) (*Iterator, error) {
	p, err := newPebbleIterator(r, lower, upper, nil)
	if err != nil {
		return nil, err
	}
	it := &Iterator{it: p}
	it.key = it.keyBuf[:0]
	it.lower, it.upper = bytes.Clone(lower), bytes.Clone(upper)
	return it, nil
}

// narrow restricts the engine's bounds to those of a scan, and reports whether the resulting span
// can contain keys. Without this, the engine would step over all deleted keys past the scan's end,
// looking for the next live one.
func (it *Iterator) narrow(start, end []byte) bool {
	if bytes.Compare(start, it.lower) < 0 {
		start = it.lower
	}
	if len(end) == 0 || len(it.upper) > 0 && bytes.Compare(end, it.upper) > 0 {
		end = it.upper
	}
	it.narrowed = !bytes.Equal(start, it.lower) || !bytes.Equal(end, it.upper)
	it.walk.start, it.walk.end = start, end
	it.setBounds(start, end)
	return len(end) == 0 || bytes.Compare(start, end) < 0
}

func (it *Iterator) setBounds(start, end []byte) {
	var lower, upper []byte // the engine copies them
	if len(start) > 0 {
		it.key = AppendKey(it.key[:0], start, 0)
		lower = it.key
	}
	if len(end) > 0 {
		it.saved = AppendKey(it.saved[:0], end, 0)
		upper = it.saved
	}
	it.it.SetBounds(lower, upper)
}

// newPebbleIterator opens an iterator with encoded bounds; the comparer panics
// on bounds that do not end in 0x00.
func newPebbleIterator(
	r Reader, lower, upper []byte, filters []sstable.BlockPropertyFilter,
) (*pebble.Iterator, error) {
	o := pebble.IterOptions{KeyTypes: pebble.IterKeyTypePointsOnly, PointKeyFilters: filters}
	if len(lower) > 0 {
		o.LowerBound = AppendKey(make([]byte, 0, len(lower)+1), lower, 0)
	}
	if len(upper) > 0 {
		o.UpperBound = AppendKey(make([]byte, 0, len(upper)+1), upper, 0)
	}
	it, err := r.NewIter(&o)
	if err != nil {
		return nil, fmt.Errorf("open iterator: %w", err)
	}
	return it, nil
}

// Close releases the iterator, which must not be used afterwards.
func (it *Iterator) Close() error {
	if it.gaps != nil {
		it.gaps.Close()
	}
	return it.it.Close()
}

// entry is the version at the position of a Pebble iterator. Its bytes are valid until the
// iterator moves.
type entry struct {
	engineKey, raw       []byte
	key                  []byte
	version              Version
	keyBytes, valueBytes int64
}

func (e *entry) fingerprint() uint64 { return fingerprint(e.engineKey, e.raw) }

func currentEntry(it *pebble.Iterator) (e entry, err error) {
	err = e.read(it)
	return e, err
}

func (e *entry) read(it *pebble.Iterator) (err error) {
	e.engineKey = it.Key()
	key, ts, ok := DecodeKey(e.engineKey)
	if !ok {
		return fmt.Errorf("%w: engine key of %d bytes has no valid version", ErrCorrupt,
			len(e.engineKey))
	}
	if e.raw, err = it.ValueAndErr(); err != nil {
		return fmt.Errorf("read value: %w", err)
	}
	if e.version, err = DecodeValue(e.raw); err != nil {
		return err
	}
	e.key, e.version.Timestamp = key, ts
	e.keyBytes, e.valueBytes = int64(len(e.engineKey)), int64(len(e.raw))
	return nil
}

// seek moves to the newest version of key at or below ts, or the newest overall if ts is 0, and
// reports whether one exists. Afterwards only versions of key are visible, because the seek uses
// prefix mode to skip tables by their bloom filters.
func (it *Iterator) seek(key []byte, ts hlc.Timestamp) (bool, error) {
	// Check the bound here: for a key exactly at the upper bound, Pebble would report "not found"
	// instead of an error.
	if len(it.upper) > 0 && bytes.Compare(key, it.upper) >= 0 {
		return false, fmt.Errorf("seek: key is at or above the iterator's upper bound")
	}
	if it.narrowed {
		it.narrowed = false
		it.setBounds(it.lower, it.upper)
	}
	it.key = AppendKey(it.key[:0], key, ts)
	if !it.it.SeekPrefixGE(it.key) {
		if err := it.it.Error(); err != nil {
			return false, fmt.Errorf("seek: %w", err)
		}
		return false, nil
	}
	return true, nil
}

// Get returns the newest version at or below ts. found is false if none exists, or if it is a
// tombstone or has expired at ts, in which case v is still set. v.Value is valid until the next
// call.
func (it *Iterator) Get(key []byte, ts hlc.Timestamp) (v Version, found bool, err error) {
	if ts == 0 {
		return v, false, nil // seek would treat timestamp 0 as a request for the newest version
	}
	ok, err := it.seek(key, ts)
	if !ok || err != nil {
		return v, false, err
	}
	e, err := currentEntry(it.it)
	if err != nil {
		return v, false, fmt.Errorf("get: %w", err)
	}
	return e.version, e.version.LiveAt(ts), nil
}

// Newest returns the newest version of key, and the summary of it that the next write needs.
// v.Value is valid until the next call.
func (it *Iterator) Newest(key []byte) (n Newest, v Version, err error) {
	ok, err := it.seek(key, 0)
	if !ok || err != nil {
		return n, v, err
	}
	e, err := currentEntry(it.it)
	if err != nil {
		return n, v, fmt.Errorf("read the newest version: %w", err)
	}
	return e.newest(), e.version, nil
}

func (e *entry) newest() Newest {
	return Newest{
		Found:      true,
		Tombstone:  e.version.Tombstone,
		Marks:      e.version.Marks,
		Timestamp:  e.version.Timestamp,
		Identity:   e.version.Identity,
		Expiry:     e.version.Expiry,
		KeyBytes:   e.keyBytes,
		ValueBytes: e.valueBytes,
	}
}

// Probe reads the newest version of key, and searches the versions above id.Floor for one with that
// write ID. An ID with client 0 never matches.
func (it *Iterator) Probe(key []byte, id kv.Identity) (Probe, error) {
	return it.probe(key, id, sameWrite)
}

// ProbeClient is like Probe, but any write of id.Client matches.
func (it *Iterator) ProbeClient(key []byte, id kv.Identity) (Probe, error) {
	return it.probe(key, id, func(a, b kv.Identity) bool { return a.Client == b.Client })
}

func (it *Iterator) probe(
	key []byte, id kv.Identity, matches func(a, b kv.Identity) bool,
) (p Probe, err error) {
	ok, err := it.seek(key, 0)
	if !ok || err != nil {
		return p, err
	}
	e, err := currentEntry(it.it)
	if err != nil {
		return Probe{}, fmt.Errorf("probe: %w", err)
	}
	p.Newest = e.newest()
	if id.Client == 0 {
		return p, nil
	}
	for e.version.Timestamp > id.Floor {
		if e.version.WrittenBy(func(writer kv.Identity) bool { return matches(writer, id) }) {
			p.Duplicate, p.DuplicateAt = true, e.version.Timestamp
			return p, nil
		}
		if !it.it.Next() {
			break
		}
		// Older versions keep their values in separate blocks, so avoid fetching one that is at or
		// below the floor.
		if _, ts, ok := DecodeKey(it.it.Key()); ok && ts <= id.Floor {
			break
		}
		if e, err = currentEntry(it.it); err != nil {
			return Probe{}, fmt.Errorf("probe: %w", err)
		}
	}
	if err := it.it.Error(); err != nil {
		return Probe{}, fmt.Errorf("probe: %w", err)
	}
	return p, nil
}

func sameWrite(a, b kv.Identity) bool {
	return a.Client == b.Client && a.Sequence == b.Sequence && a.Operation == b.Operation
}
