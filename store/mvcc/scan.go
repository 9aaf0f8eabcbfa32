package mvcc

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"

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
	// Delimiter, if set, selects the first live key of each common prefix, without its value.
	Delimiter *kv.Delimiter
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
	if it.visited += p.seen; err == nil {
		err = it.it.Error()
	}
	if err != nil {
		return nil, nil, fmt.Errorf("scan: %w", err)
	}
	return p.rows, p.resume, nil
}

// Visited returns the number of keys, live or not, that Scan and Visit have looked at.
func (it *Iterator) Visited() int { return it.visited }

// enough reports whether the page must end before the next key.
func (p *page) enough() bool { return len(p.rows) >= p.o.Limit || p.seen >= maxScanKeys }

// add copies a key's version into the page, if the scan returns it. It returns the row's common
// prefix, if it has one, and false if the row would exceed the page's byte limit.
func (p *page) add(key []byte, v *Version) (prefix []byte, fits bool) {
	if !v.LiveAt(p.o.Timestamp) || p.o.Delimiter.Omits(v.Marks) {
		return nil, true
	}
	value, common := v.Value, 0
	if p.o.Delimiter != nil {
		common = len(p.o.Delimiter.CommonPrefix(key))
	}
	keyOnly := p.o.KeysOnly || common > 0
	if keyOnly {
		value = nil
	}
	n := len(key) + len(value)
	if len(p.rows) > 0 && p.bytes+n > p.o.MaxBytes {
		return nil, false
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
	row := kv.KeyValue{
		Key: p.arena[at:mid:mid], Version: v.Timestamp, Expiry: v.Expiry, Marks: v.Marks,
	}
	if !keyOnly {
		row.Value = p.arena[mid:end:end]
	}
	if p.rows = append(p.rows, row); common > 0 {
		prefix = row.Key[:common]
	}
	return prefix, true
}

func (it *Iterator) scanForward(p *page) error {
	var e entry
	for it.first(p.o.Timestamp); it.it.Valid(); {
		key, ts, ok := DecodeKey(it.it.Key())
		if !ok {
			return fmt.Errorf("%w: span contains an unversioned key", ErrCorrupt)
		}
		if p.enough() {
			p.resume = bytes.Clone(key)
			return nil
		}
		p.seen++
		deleted, found, err := it.visible(key, ts, p.o.Timestamp, &e)
		if err != nil {
			return err
		} else if !found {
			continue
		}
		switch prefix, fits := p.add(e.key, &e.version); {
		case !fits:
			p.resume = bytes.Clone(e.key)
			return nil
		case prefix != nil:
			past := kv.PrefixEnd(prefix)
			if past == nil {
				return nil
			}
			it.jump(past)
		default:
			it.next(e.key, deleted)
		}
	}
	return nil
}

// descend moves from a version of key above ts to the newest one at or below ts. If none
// exists, it returns false, and the iterator is at the next key.
func (it *Iterator) descend(key []byte, ts hlc.Timestamp) bool {
	if it.gaps != nil {
		it.gaps.Interrupt()
	}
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

// scanReverse enters each key at its oldest version, where it must step over the engine's
// tombstones of all collected ones. It therefore does not look at the key after a full page.
func (it *Iterator) scanReverse(p *page) error {
	for it.last(p.o.Timestamp); it.it.Valid(); {
		key, _, ok := DecodeKey(it.it.Key())
		if !ok {
			return fmt.Errorf("%w: span contains an unversioned key", ErrCorrupt)
		}
		p.seen++
		it.saved = append(it.saved[:0], key...)
		a, err := it.ascend(p.o.Timestamp)
		if err != nil {
			return err
		}
		var prefix []byte
		if fits := true; a.found {
			if prefix, fits = p.add(it.saved, &a.Version); !fits {
				p.resume = append(bytes.Clone(it.saved), 0) // the end bound is exclusive
				return nil
			}
		}
		if prefix != nil {
			it.saved = it.saved[:len(prefix)]
		}
		exhausted := a.left && a.state == pebble.IterExhausted
		if exhausted || bytes.Compare(it.saved, it.walk.start) <= 0 {
			return nil
		}
		if p.enough() {
			p.resume = bytes.Clone(it.saved)
			return nil
		}
		switch {
		case prefix != nil:
			it.jump(prefix)
		case it.skipsAfter(it.saved, a.deleted):
		case !a.left:
			it.before()
		case a.state == pebble.IterAtLimit:
			it.it.Prev()
		}
	}
	return nil
}

// ascent is the result of ascend.
type ascent struct {
	Version // its value is a copy in Iterator.value
	found   bool
	deleted hlc.Timestamp // see Iterator.next
	// left is set if the iterator has moved beyond the key, into this state.
	left  bool
	state pebble.IterValidityState
}

// ascend starts at the oldest version of the saved key and finds the newest one at or below ts.
func (it *Iterator) ascend(ts hlc.Timestamp) (a ascent, err error) {
	it.key = AppendKey(it.key[:0], it.saved, 0)
	for range maxSteps {
		e, err := currentEntry(it.it)
		if err != nil || e.version.Timestamp > ts {
			return a, err
		}
		a.Version, a.found = it.keep(e), true
		if a.state = it.it.PrevWithLimit(it.key); a.state == pebble.IterValid {
			// The limit is best effort. The caller reports unversioned keys.
			if k, _, ok := DecodeKey(it.it.Key()); ok && bytes.Equal(k, it.saved) {
				continue
			}
		}
		a.left, a.deleted = true, deletedAt(&a.Version)
		return a, it.it.Error()
	}
	// The key has many versions, so seek instead of stepping. Its oldest version is at or below ts,
	// so the seeks always find a version.
	for _, at := range [...]hlc.Timestamp{0, ts} {
		if it.key = AppendKey(it.key[:0], it.saved, at); !it.it.SeekGE(it.key) {
			break
		}
		e, err := currentEntry(it.it)
		if err != nil {
			return ascent{}, err
		}
		if e.version.Timestamp <= ts {
			if a.Version = it.keep(e); at == 0 {
				a.deleted = deletedAt(&a.Version)
			}
			return a, nil
		}
	}
	return ascent{}, it.it.Error()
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
