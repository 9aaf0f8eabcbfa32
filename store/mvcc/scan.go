package mvcc

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// ScanOptions bounds one page of a scan. The returned rows are copies.
type ScanOptions struct {
	Start, End []byte        // internal keys; empty means the iterator's bound
	Timestamp  hlc.Timestamp // read timestamp
	Limit      int           // maximum rows; 0 means kv.MaxScanLimit
	// limit on key and value bytes; 0 means kv.MaxScanBytes; the first row may exceed it
	MaxBytes int
	Reverse  bool // scan from End down to Start
	KeysOnly bool // omit values
}

const (
	// maxScanKeys bounds the keys that one page visits, so that a span full of tombstones cannot
	// block the reader for seconds. A page that reaches this bound has a resume key, but may have
	// no rows.
	maxScanKeys = 50_000
	// maxSteps is how many versions of one key a scan steps over before it
	// seeks: a step costs about an eighth of a seek.
	maxSteps = 8
	// arenaBytes is the maximum size of the blocks that rows are copied into.
	arenaBytes = 16 << 10
	// minRowBytes limits the rows that are expected in a block, because each has a header too.
	minRowBytes = 128
)

// page accumulates the result of a scan.
type page struct {
	o      ScanOptions
	rows   []kv.KeyValue
	resume []byte
	bytes  int
	seen   int
	arena  []byte
}

// Scan reads a page. resume is nil when the span is done; otherwise it is the next start of
// a forward scan, or the next (exclusive) end of a reverse scan. A page may be below its
// limits, even empty, and still have a resume key.
func (it *Iterator) Scan(o ScanOptions) (rows []kv.KeyValue, resume []byte, err error) {
	if o.Limit <= 0 {
		o.Limit = kv.MaxScanLimit
	}
	if o.MaxBytes <= 0 {
		o.MaxBytes = kv.MaxScanBytes
	}
	p := page{o: o}
	if !it.narrow(o.Start, o.End) {
		return nil, nil, nil
	}
	if o.Reverse {
		err = it.scanReverse(&p)
	} else {
		err = it.scanForward(&p)
	}
	if err == nil {
		err = it.it.Error()
	}
	if err != nil {
		return nil, nil, fmt.Errorf("scan: %w", err)
	}
	return p.rows, p.resume, nil
}

// enough reports whether the page must end before the next key.
func (p *page) enough() bool { return len(p.rows) >= p.o.Limit || p.seen >= maxScanKeys }

// add copies a row into the page. It returns false if the row would exceed the page's byte limit.
func (p *page) add(key []byte, v *Version) bool {
	value := v.Value
	if p.o.KeysOnly {
		value = nil
	}
	n := len(key) + len(value)
	if len(p.rows) > 0 && p.bytes+n > p.o.MaxBytes {
		return false
	}
	p.bytes += n
	if n > cap(p.arena)-len(p.arena) {
		// A single-row page stays small. A longer one probably fills up with similar rows.
		expected := 1
		if len(p.rows) > 0 {
			expected = max(min(p.o.Limit-len(p.rows), arenaBytes/max(n, minRowBytes)), 1)
		}
		p.arena = make([]byte, 0, expected*n)
		p.rows = slices.Grow(p.rows, expected)
	}
	at := len(p.arena)
	p.arena = append(append(p.arena, key...), value...)
	mid, end := at+len(key), at+n
	row := kv.KeyValue{Key: p.arena[at:mid:mid], Version: v.Timestamp, Expiry: v.Expiry}
	if !p.o.KeysOnly {
		row.Value = p.arena[mid:end:end]
	}
	p.rows = append(p.rows, row)
	return true
}

func (it *Iterator) scanForward(p *page) error {
	it.it.First()
	for it.it.Valid() {
		key, ts, ok := DecodeKey(it.it.Key())
		if !ok {
			return fmt.Errorf("%w: span contains an unversioned key", ErrCorrupt)
		}
		if p.enough() {
			p.resume = bytes.Clone(key)
			return nil
		}
		p.seen++
		if ts > p.o.Timestamp && !it.descend(key, p.o.Timestamp) {
			continue // no version is old enough; the iterator is at the next key
		}
		e, err := currentEntry(it.it)
		if err != nil {
			return err
		}
		if e.version.LiveAt(p.o.Timestamp) && !p.add(e.key, &e.version) {
			p.resume = bytes.Clone(e.key)
			return nil
		}
		it.it.NextPrefix()
	}
	return nil
}

// descend moves from a version of key above ts to the newest one at or below ts. If none
// exists, it returns false, and the iterator is at the next key.
func (it *Iterator) descend(key []byte, ts hlc.Timestamp) bool {
	it.saved = append(it.saved[:0], key...)
	for range maxSteps {
		if !it.it.Next() {
			return false
		}
		k, at, ok := DecodeKey(it.it.Key())
		if !ok || !bytes.Equal(k, it.saved) {
			return false
		}
		if at <= ts {
			return true
		}
	}
	it.key = AppendKey(it.key[:0], it.saved, max(ts, 1)) // 1 is below all issued timestamps
	if !it.it.SeekGE(it.key) {
		return false
	}
	k, at, ok := DecodeKey(it.it.Key())
	return ok && at <= ts && bytes.Equal(k, it.saved)
}

func (it *Iterator) scanReverse(p *page) error {
	it.it.Last()
	for it.it.Valid() {
		key, _, ok := DecodeKey(it.it.Key())
		if !ok {
			return fmt.Errorf("%w: span contains an unversioned key", ErrCorrupt)
		}
		if p.enough() {
			// the end bound is exclusive, so the next page starts at key
			p.resume = append(bytes.Clone(key), 0)
			return nil
		}
		p.seen++
		it.saved = append(it.saved[:0], key...)
		v, found, err := it.ascend(p.o.Timestamp)
		if err != nil {
			return err
		}
		if found && v.LiveAt(p.o.Timestamp) && !p.add(it.saved, &v) {
			p.resume = append(bytes.Clone(it.saved), 0)
			return nil
		}
	}
	return nil
}

// ascend starts at the oldest version of the saved key and finds the newest one at or below
// ts. Afterwards the iterator is before the key, at the oldest version of its predecessor.
// The version's value is a copy in it.value.
func (it *Iterator) ascend(ts hlc.Timestamp) (v Version, found bool, err error) {
	for range maxSteps {
		e, err := currentEntry(it.it)
		if err != nil {
			return v, false, err
		}
		if e.version.Timestamp > ts {
			it.before()
			return v, found, nil
		}
		v, found = it.keep(e), true
		if !it.it.Prev() {
			return v, true, it.it.Error()
		}
		k, _, ok := DecodeKey(it.it.Key())
		if !ok || !bytes.Equal(k, it.saved) {
			return v, true, nil // the caller reports unversioned keys
		}
	}
	// The key has many versions, so seek instead of stepping. Its oldest version is at or below ts,
	// so the seek always finds a version.
	it.key = AppendKey(it.key[:0], it.saved, ts)
	if !it.it.SeekGE(it.key) {
		return v, false, it.it.Error()
	}
	e, err := currentEntry(it.it)
	if err != nil {
		return v, false, err
	}
	v = it.keep(e)
	it.before()
	return v, true, nil
}

// keep copies the entry's value, which becomes invalid when the iterator moves.
func (it *Iterator) keep(e entry) Version {
	it.value = append(it.value[:0], e.version.Value...)
	e.version.Value = it.value
	return e.version
}

// before moves to the oldest version of the key that precedes the saved key.
func (it *Iterator) before() {
	it.key = AppendKey(it.key[:0], it.saved, 0)
	it.it.SeekLT(it.key)
}
