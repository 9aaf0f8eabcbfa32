package mvcc

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2/cockroachkvs"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// maxPageRead bounds the value bytes that one page of an export or ingest reads.
const maxPageRead = 8 << 20

// ExportOptions selects one page of an export.
type ExportOptions struct {
	Start, End []byte
	// StartVersion, if not 0, skips the versions of Start that are above it.
	StartVersion hlc.Timestamp
	Timestamp    hlc.Timestamp
	// Versions selects all versions in (After, Timestamp], including deletions, instead of the
	// state at Timestamp. Without it, After must be 0.
	Versions bool
	After    hlc.Timestamp
	KeysOnly bool
	Marks    bool // the rows keep their marks
	MaxBytes int  // the page ends with the row that reaches this size
}

// ExportPage is one page of an export. It may have no rows although the span is not done.
type ExportPage struct {
	Rows []byte // packed by rows.Append
	// Resume and ResumeVersion are the Start and StartVersion of the next page. Resume is nil when
	// the span is done.
	Resume        []byte
	ResumeVersion hlc.Timestamp
	Visited       int // engine keys that the page visited
}

// Export reads a page from the iterator's view of the engine. The next page starts with one seek,
// even within a key, so an export costs time in proportion to the data. An interval skips the
// blocks that have no version in it.
//
// REQUIRES: there will be no more writes at or below o.Timestamp, which is above the garbage
// collection threshold. For an interval, the threshold is not above o.After: the filter may hide
// the engine's deletions, so it would show collected versions.
func (it *Iterator) Export(o ExportOptions) (p ExportPage, err error) {
	o.Timestamp = min(o.Timestamp, hlc.MaxTimestamp-1) // the filter's bound is exclusive
	if o.After >= o.Timestamp {
		return p, nil
	}
	var filter sstable.BlockPropertyFilter
	if o.Versions {
		filter = cockroachkvs.NewMVCCTimeIntervalFilter(uint64(o.After)+1, uint64(o.Timestamp))
	}
	// A clone has the same view, so the checks that the caller made after opening it still hold.
	err = it.withClone(o.Start, o.End, filter, func(c *Iterator) error { return p.fill(c, &o) })
	if err != nil {
		return ExportPage{}, fmt.Errorf("export: %w", err)
	}
	return p, nil
}

func (p *ExportPage) fill(it *Iterator, o *ExportOptions) error {
	read := 0
	skipsUpto := o.Timestamp
	if o.Versions {
		skipsUpto = o.After
	}
	// newest is set while the iterator is at a key's newest version, and hides no key.
	newest := !o.Versions
	if it.first(skipsUpto) && o.StartVersion != 0 {
		if key, ts, _ := DecodeKey(it.it.Key()); bytes.Equal(key, o.Start) && ts > o.StartVersion {
			newest = !it.descend(key, o.StartVersion) && newest
		}
	}
	for ; it.it.Valid(); p.Visited++ {
		key, ts, ok := DecodeKey(it.it.Key())
		switch {
		case !ok:
			return fmt.Errorf("%w: span contains an unversioned key", ErrCorrupt)
		case len(p.Rows) >= max(o.MaxBytes, 1) || p.Visited >= maxScanKeys || read >= maxPageRead:
			p.Resume, p.ResumeVersion = bytes.Clone(key), ts
			return nil
		case ts > o.Timestamp:
			newest = !it.descend(key, o.Timestamp) && !o.Versions
			continue
		case ts <= o.After:
			it.next(key, 0)
			continue
		}
		e, err := currentEntry(it.it)
		if err != nil {
			return err
		}
		read += len(e.raw)
		if o.Versions || !e.version.Tombstone {
			p.add(&e, o)
		}
		switch {
		case o.Versions:
			it.it.Next()
		case newest:
			it.next(key, deletedAt(&e.version))
		default:
			it.next(key, 0)
			newest = true
		}
	}
	return nil // Close reports an iteration error
}

func (p *ExportPage) add(e *entry, o *ExportOptions) {
	row := rows.Row{
		Key: e.key, Timestamp: e.version.Timestamp, Expiry: e.version.Expiry,
		Deleted: e.version.Tombstone,
	}
	if o.Marks {
		row.Marks = e.version.Marks
	}
	if !o.KeysOnly {
		row.Value = e.version.Value
	}
	if len(p.Rows) >= arenaBytes && cap(p.Rows) < o.MaxBytes {
		// The page is likely to fill up, so allocate it once.
		p.Rows = slices.Grow(p.Rows, o.MaxBytes)
	}
	p.Rows = rows.Append(p.Rows, row)
}
