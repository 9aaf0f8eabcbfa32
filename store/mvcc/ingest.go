package mvcc

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxIngestVisits bounds the keys without a row that one page visits, because writes wait for it.
const maxIngestVisits = 10_000

// IngestOptions describes one page of an ingest. kv.VerbIngest defines the semantics.
type IngestOptions struct {
	Start, End []byte
	Rows       []byte // packed, with ascending keys from Start; those from End on are ignored
	Replace    bool
	// Locks makes the keys of locks ordinary ones, and Marks are the marks that may be stored.
	Locks bool
	Marks rows.Marks
	// Timestamp precedes every attempt of the request. Keys with a version above KeepAfter, which
	// is at most Timestamp, are left alone.
	Timestamp, KeepAfter hlc.Timestamp
	// MaxDeleteBytes limits the tombstones of keys without a row. The first may exceed it.
	MaxDeleteBytes int
}

// IngestWrite is a version to be written with Put.
type IngestWrite struct {
	Key, Value []byte // may alias IngestOptions.Rows
	Expiry     int64
	Tombstone  bool
	Marks      rows.Marks
	Newest     Newest
}

// IngestPlan is the difference between a page of rows and the span that it covers.
type IngestPlan struct {
	Writes []IngestWrite
	Counts kv.IngestCounts
	// Resume is the end of the part that the plan covers, which is above Start.
	Resume []byte
}

// PlanIngest walks one iterator beside the rows, and returns the writes that they need. REQUIRES:
// the span does not change until the writes are applied.
func PlanIngest(r Reader, o IngestOptions) (IngestPlan, error) {
	it, err := newPebbleIterator(r, o.Start, o.End, nil)
	if err != nil {
		return IngestPlan{}, err
	}
	p := ingestPlanner{o: o, it: it}
	if err := errors.Join(p.walk(), it.Close()); err != nil {
		return IngestPlan{}, fmt.Errorf("compare rows with the span: %w", err)
	}
	if p.Resume == nil {
		p.Resume = o.End
	}
	return p.IngestPlan, nil
}

// ingestPlanner holds the state of PlanIngest.
type ingestPlanner struct {
	IngestPlan
	o                         IngestOptions
	it                        *pebble.Iterator
	visits, read, deleteBytes int
	seek                      []byte // scratch
}

func (p *ingestPlanner) walk() error {
	p.it.First()
	for rest := p.o.Rows; len(rest) > 0; {
		row, after, err := rows.Cut(rest)
		if err != nil {
			return err
		}
		if bytes.Compare(row.Key, p.o.End) >= 0 {
			break
		}
		if err := p.advance(row.Key); err != nil || p.Resume != nil {
			return err
		}
		if p.read >= maxPageRead {
			p.Resume = row.Key
			return nil
		}
		if err := p.compare(row); err != nil {
			return err
		}
		rest = after
	}
	if !p.o.Replace {
		return nil
	}
	return p.advance(p.o.End)
}

// advance moves to the first key at or above to. With Replace, it deletes the keys on the way, and
// sets Resume if the page fills up first.
func (p *ingestPlanner) advance(to []byte) error {
	for p.it.Valid() {
		key, _, ok := DecodeKey(p.it.Key())
		switch {
		case !ok:
			return fmt.Errorf("%w: span contains an unversioned key", ErrCorrupt)
		case bytes.Compare(key, to) >= 0:
			return nil
		case !p.o.Replace:
			p.seek = AppendKey(p.seek[:0], to, 0)
			p.it.SeekGE(p.seek)
			continue
		case p.visits >= maxIngestVisits || p.read >= maxPageRead ||
			p.deleteBytes > p.o.MaxDeleteBytes:
			p.Resume = bytes.Clone(key)
			return nil
		}
		e, err := currentEntry(p.it)
		if err != nil {
			return err
		}
		p.visits++
		p.read += len(e.raw)
		// An old tombstone or expired value is neither a key to delete nor an unchanged row.
		if e.version.LiveAt(p.o.Timestamp) || e.version.Timestamp > p.o.Timestamp {
			row := rows.Row{Key: bytes.Clone(key), Deleted: true}
			p.decide(row, e.newest(), nil, e.version.Timestamp)
			p.deleteBytes += len(key) + suffixLen + deletionBytes
		}
		p.it.NextPrefix()
	}
	return p.it.Error()
}

// compare plans one row. The iterator is at or after its key, and ends up after it.
func (p *ingestPlanner) compare(row rows.Row) error {
	if kv.Expired(row.Expiry, p.o.Timestamp) {
		row = rows.Row{Key: row.Key, Timestamp: row.Timestamp, Deleted: true, Marks: row.Marks}
	}
	if !p.atKey(row.Key) {
		p.decide(row, Newest{}, nil, 0)
		return nil
	}
	e, err := currentEntry(p.it)
	if err != nil {
		return err
	}
	p.read += len(e.raw)
	newest, written := e.newest(), e.version.Timestamp
	if newest.Tombstone && newest.Identity.Client == 0 && written > p.o.KeepAfter {
		// The leader's deletion of an expired value is not a newer write. Had the row come first,
		// the value would not have expired.
		if p.it.Next(); p.atKey(row.Key) {
			older, err := currentEntry(p.it)
			if err != nil {
				return err
			}
			if kv.Expired(older.version.Expiry, written) {
				written = older.version.Timestamp
			}
		}
	}
	p.decide(row, newest, e.version.Value, written)
	if p.atKey(row.Key) {
		p.it.NextPrefix()
	}
	return nil
}

func (p *ingestPlanner) atKey(key []byte) bool {
	if !p.it.Valid() {
		return false
	}
	at, _, _ := DecodeKey(p.it.Key())
	return bytes.Equal(at, key)
}

// decide counts a row and plans its write, given the newest version of its key, that version's
// value, and when a client last wrote the key.
func (p *ingestPlanner) decide(row rows.Row, newest Newest, value []byte, written hlc.Timestamp) {
	changed := &p.Counts.Written
	live := newest.Found && !newest.Tombstone && !kv.Expired(newest.Expiry, p.o.Timestamp)
	marks := kv.MarksOfWrite(row.Key, row.Marks&p.o.Marks, row.Deleted, newest.Marks, live)
	same := live && bytes.Equal(value, row.Value) && newest.Expiry == row.Expiry &&
		newest.Marks == marks && newest.Timestamp != row.Timestamp
	if row.Deleted {
		changed, same = &p.Counts.Deleted, !live
	}
	switch {
	case row.Timestamp == kv.IngestKeep, !p.o.Locks && row.Marks.OfLock():
	case !p.o.Locks && newest.OfLock():
		if !row.Deleted {
			p.Counts.Locked++
		}
	case same && newest.Timestamp > p.o.Timestamp:
		*changed++ // most likely by an earlier attempt
	case same:
		p.Counts.Unchanged++
	case written > p.o.KeepAfter:
		p.Counts.Newer++
	default:
		*changed++
		p.Writes = append(p.Writes,
			IngestWrite{row.Key, row.Value, row.Expiry, row.Deleted, marks, newest})
	}
}
