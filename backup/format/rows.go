package format

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// rowOverhead approximates the bytes that a row takes in addition to its key and value.
const rowOverhead = 12

// rowRules holds what the rows of an object must satisfy. Writers and readers apply the same rules,
// so nothing is stored that could not be read back.
type rowRules struct {
	name     Name
	span     Span
	previous rows.Row // without its value
}

var errDuplicate = errors.New("a row appears twice")

// check must be called for each row, in order. Its errors contain no keys.
func (c *rowRules) check(r rows.Row) error {
	order := bytes.Compare(c.previous.Key, r.Key)
	switch {
	case !c.span.Contains(r.Key):
		return errors.New("a key is outside the span")
	case len(r.Key)+len(r.Value) > maxRowBytes:
		return fmt.Errorf("a row has %d bytes", len(r.Key)+len(r.Value))
	case r.Timestamp <= c.name.From || r.Timestamp > c.name.To:
		return fmt.Errorf("version %d is outside (%d, %d]", r.Timestamp, c.name.From, c.name.To)
	case r.Expiry < 0 || r.Expiry > kv.MaxExpiry || r.Expiry != 0 && r.Deleted:
		return errors.New("a row has an invalid expiry")
	case order > 0 || order == 0 && r.Timestamp > c.previous.Timestamp:
		return errors.New("the rows are not sorted")
	case order == 0 && r.Timestamp == c.previous.Timestamp:
		return errDuplicate
	case c.name.Kind == KindPart && (order == 0 || r.Deleted):
		return errors.New("a part of a base backup has a deletion or an old version")
	}
	c.previous = rows.Row{Key: append(c.previous.Key[:0], r.Key...), Timestamp: r.Timestamp}
	return nil
}

func (e *encoder) row(r rows.Row) {
	key, value := uint64(len(r.Key)), uint64(len(r.Value))+1
	if r.Deleted {
		value, r.Value = 0, nil
	}
	key, e.marked = rows.AddMarks(key, r.Marks), e.marked || r.Marks != 0
	if r.Expiry == 0 {
		e.numbers(key, value, uint64(r.Timestamp))
	} else {
		e.numbers(key+rows.HasExpiry, value, uint64(r.Timestamp), uint64(r.Expiry))
	}
	e.raw(r.Key)
	e.raw(r.Value)
}

// Rows returns the rows of a log file of KindLog, or of a part.
func (b *Backup) Rows(blob Blob) (rows.Iterator, error) {
	return b.rows(blob, AllKeys(), -1)
}

// PartRows is like Rows, and also checks the rows against the part's entry in its manifest.
func (b *Backup) PartRows(blob Blob, p Part) (rows.Iterator, error) {
	return b.rows(blob, p.Span, p.Rows)
}

func (b *Backup) rows(blob Blob, span Span, expected int64) (rows.Iterator, error) {
	if blob.Kind == KindBase || blob.Kind == KindLogManifest {
		return nil, fmt.Errorf("%v is a manifest, and has no rows", blob.Name)
	}
	d, err := b.open(blob)
	if err != nil {
		return nil, err
	}
	return &rowReader{d: d, rules: rowRules{name: blob.Name, span: span}, expected: expected}, nil
}

type rowReader struct {
	d               *decoder
	rules           rowRules
	count, expected int64 // expected is -1 if unknown
	buffer          []byte
}

func (r *rowReader) Next() (rows.Row, error) {
	d := r.d
	key := d.number()
	if key == 0 {
		if n := d.number(); n != uint64(r.count) || r.expected >= 0 && r.expected != r.count {
			d.fail("it has %d rows, which is not the recorded number", r.count)
		}
		if d.end(); d.err == nil {
			d.err = io.EOF
		}
		return rows.Row{}, d.err
	}
	tag, ts := d.number(), d.number()
	value, expiry := max(tag, 1)-1, int64(0)
	key, marks := rows.CutMarks(key)
	if key&rows.HasExpiry != 0 {
		key, expiry = key-rows.HasExpiry, int64(d.number())
	}
	if key > maxRowBytes || value > maxRowBytes-key {
		d.fail("a row is too large")
		return rows.Row{}, d.err
	}
	r.buffer = slices.Grow(r.buffer[:0], int(key+value))[:key+value]
	if d.read(r.buffer); d.err != nil {
		return rows.Row{}, d.err
	}
	row := rows.Row{
		Key: r.buffer[:key:key], Timestamp: hlc.Timestamp(ts), Expiry: expiry, Deleted: tag == 0,
		Marks: marks,
	}
	if value > 0 {
		row.Value = r.buffer[key : key+value : key+value]
	}
	if err := r.rules.check(row); err != nil {
		d.fail("%v", err)
		return rows.Row{}, d.err
	}
	r.count++
	return row, nil
}

func (r *rowReader) Close() error {
	r.d.close()
	return nil
}
