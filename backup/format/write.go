package format

import (
	"bytes"
	"context"
	"fmt"
	"io"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// WriteLog stores all versions in (from, to] as one log file, which becomes visible atomically. The
// rows must be sorted; exact duplicates are dropped. It does not close the iterator.
//
// Rows that do not fit in one object go to parts, and the log file is their manifest. Memory is
// bounded either way. After an error, the call can be repeated with the same or any other interval
// that leaves no hole.
func (b *Backup) WriteLog(
	ctx context.Context, t Timeline, from, to hlc.Timestamp, it rows.Iterator,
) (Object, error) {
	if from >= to {
		return Object{}, fmt.Errorf("a log file cannot cover the empty interval (%d, %d]", from, to)
	}
	name := Name{Timeline: t, Kind: KindLog, From: from, To: to}
	s, err := b.newSplitter(name, AllKeys(), it)
	if err != nil {
		return Object{}, err
	}
	first, blob, err := s.cut()
	if err != nil {
		return Object{}, err
	}
	if s.done {
		return blob.Object, b.put(ctx, blob.String(), blob.data)
	}
	// The header says that the first object is a whole log file, so encode it again as a part.
	s.rules.name.Kind = KindLogPart
	if blob, err = b.recode(blob, s.rules.name); err != nil {
		return Object{}, err
	}
	if err := b.put(ctx, blob.String(), blob.data); err != nil {
		return Object{}, err
	}
	first.Object = blob.Object
	parts, err := s.storeRest(ctx, []Part{first})
	if err != nil {
		return Object{}, err
	}
	name.Kind = KindLogManifest
	return b.writeManifest(ctx, name, parts)
}

// recode returns the rows of an object under another name.
func (b *Backup) recode(blob Blob, name Name) (Blob, error) {
	it, err := b.Rows(blob)
	if err != nil {
		return Blob{}, err
	}
	defer it.Close() //nolint:errcheck // reads from memory
	s, err := b.newSplitter(name, AllKeys(), it)
	if err != nil {
		return Blob{}, err
	}
	_, blob, err = s.cut() // the rows filled one object before, so they do again
	return blob, err
}

// WriteParts stores the live rows of a span at a timestamp, and returns parts that tile the span,
// for WriteBase. The rows must be sorted, with one for each key. It does not close the iterator. An
// empty span yields a part without an object. A caller that ends the stream early must lower the
// last part's Span.End to match.
func (b *Backup) WriteParts(
	ctx context.Context, t Timeline, span Span, at hlc.Timestamp, it rows.Iterator,
) ([]Part, error) {
	if span.IsEmpty() || !AllKeys().Contains(span.Start) {
		return nil, fmt.Errorf("cannot write a part of %v: invalid span", t)
	}
	s, err := b.newSplitter(Name{Timeline: t, Kind: KindPart, To: at}, span, it)
	if err != nil {
		return nil, err
	}
	parts, err := s.storeRest(ctx, nil)
	if err != nil {
		return nil, err
	}
	if len(parts) == 0 {
		parts = []Part{{Timestamp: at}}
	}
	parts[0].Span.Start = bytes.Clone(span.Start)
	parts[len(parts)-1].Span.End = bytes.Clone(span.End)
	for i := 1; i < len(parts); i++ {
		parts[i-1].Span.End = parts[i].Span.Start
	}
	return parts, nil
}

// splitter divides a stream of rows into objects.
type splitter struct {
	b     *Backup
	it    rows.Iterator
	rules rowRules
	next  rows.Row // checked, but not yet encoded
	done  bool
}

func (b *Backup) newSplitter(name Name, span Span, it rows.Iterator) (*splitter, error) {
	s := &splitter{b: b, it: it, rules: rowRules{name: name, span: span}}
	return s, s.advance()
}

func (s *splitter) advance() (err error) {
	for {
		if s.next, err = s.it.Next(); err == io.EOF {
			s.done = true
			return nil
		} else if err != nil {
			return err
		}
		if err := s.rules.check(s.next); err == nil {
			return nil
		} else if err != errDuplicate {
			return fmt.Errorf("cannot write %s: %w", s.rules.name.withoutHash(), err)
		}
	}
}

// cut encodes as many rows as fit in one object, and at least one unless the stream has ended. The
// part's span is the smallest that holds them.
func (s *splitter) cut() (p Part, blob Blob, err error) {
	e, err := s.b.newEncoder(s.rules.name)
	if err != nil {
		return Part{}, Blob{}, err
	}
	p.Span.Start, p.Timestamp = bytes.Clone(s.next.Key), s.rules.name.To
	for !s.done {
		size := int64(len(s.next.Key))
		if !s.next.Deleted {
			size += int64(len(s.next.Value))
		}
		if p.Rows > 0 && p.Bytes+size+(p.Rows+1)*rowOverhead > int64(s.b.partBytes) {
			break
		}
		e.row(s.next)
		p.Rows, p.Bytes = p.Rows+1, p.Bytes+size
		p.MaxValue = max(p.MaxValue, size-int64(len(s.next.Key)))
		p.Span.End = append(p.Span.End[:0], s.next.Key...)
		if err := s.advance(); err != nil {
			return Part{}, Blob{}, err
		}
	}
	p.Span.End = append(p.Span.End, 0)
	e.numbers(0, uint64(p.Rows))
	if blob, err = e.finish(); err == nil && e.marked && e.format != markedFormat {
		s.b.marked.Store(true)
		blob, err = s.b.recode(blob, s.rules.name)
	}
	p.Object = blob.Object
	return p, blob, err
}

// storeRest stores the remaining rows, and appends their parts.
func (s *splitter) storeRest(ctx context.Context, parts []Part) ([]Part, error) {
	for !s.done {
		p, blob, err := s.cut()
		if err != nil {
			return nil, err
		}
		if err := s.b.put(ctx, blob.String(), blob.data); err != nil {
			return nil, err
		}
		parts = append(parts, p)
	}
	return parts, nil
}
