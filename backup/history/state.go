package history

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// ErrIncomplete means that a base backup lacks some of the requested keys; see Snapshot.Missing.
var ErrIncomplete = errors.New("the backup is incomplete")

// Options configures the reading of a snapshot. The zero value is valid.
type Options struct {
	// Spans holds the keys that will be read, in any order. If it is empty, all keys will be.
	Spans []format.Span
	// TempDir is where a large log is sorted. The default is os.TempDir.
	TempDir string
	// AllowMissing treats the spans of Snapshot.Missing as empty, instead of failing.
	AllowMissing bool
	// Progress, if set, is called with the stored bytes that have been checked, and their total.
	Progress func(done, total int64)
}

// State is the data of a snapshot, checked and ready to be read. It must be closed.
type State struct {
	*Snapshot
	spans   spanSet
	log     *rows.Sorter
	extents []extent // ordered by start
}

// extent is the size of a part, or of a stretch of the sorted log.
type extent struct {
	span        format.Span
	rows, bytes int64
	maxValue    int64 // an upper bound
}

// logExtentBytes is the resolution of size estimates and split keys for data in the log.
const logExtentBytes = 1 << 20

// Open downloads and checks every object that the spans need, so that a restore can refuse a
// damaged backup before it writes. It also sorts the log, once for all spans. Parts are not kept:
// State.Rows downloads and checks them again.
func (s *Snapshot) Open(ctx context.Context, opts Options) (*State, error) {
	set := newSpanSet(opts.Spans...)
	for _, span := range s.Missing() {
		if set.overlaps(span) && !opts.AllowMissing {
			return nil, fmt.Errorf("%w: it was exported from a damaged store, in which the keys from %s to %s were unreadable",
				ErrIncomplete, humanize.Key(span.Start), humanize.Key(span.End))
		}
	}
	parts := partSources(s.Parts, set)
	logs, err := logSources(ctx, s.backup, s.links, set)
	if err != nil {
		return nil, err
	}
	st, read := &State{Snapshot: s, spans: set}, progress(opts.Progress, parts, logs)
	// A part that matches the hash in its manifest is the one that was written, so decoding it
	// would find nothing more.
	err = fetchAll(ctx, s.backup, parts, func(d *download) error {
		p, maxValue := d.part, cmp.Or(d.part.MaxValue, d.part.Bytes)
		st.extents = append(st.extents, extent{p.Span, p.Rows, p.Bytes, maxValue})
		read(d.Size)
		return d.err
	})
	if err != nil {
		return nil, err
	}
	keep := func(r rows.Row) bool { return set.contains(r.Key) }
	if st.log, err = sortLog(ctx, s.backup, logs, opts.TempDir, keep, read); err != nil {
		return nil, err
	}
	if err := st.measureLog(ctx); err != nil {
		return nil, errors.Join(err, st.Close())
	}
	return st, nil
}

// measureLog adds the extents of the log's newest values. It also completes the sort, after which
// the sorter can be read concurrently.
func (st *State) measureLog(ctx context.Context) error {
	it, err := st.log.Iterate(ctx)
	if err != nil {
		return err
	}
	var e extent
	finish := func() {
		if e.rows > 0 {
			e.span.End = append(e.span.End, 0)
			st.extents = append(st.extents, e)
		}
		e = extent{}
	}
	err = each(live{rows.Newest(it)}, func(r rows.Row) error {
		if e.rows == 0 || e.bytes >= logExtentBytes || r.Key[0] != e.span.Start[0] {
			finish()
			if e.span.Start = bytes.Clone(r.Key); ctx.Err() != nil {
				return ctx.Err()
			}
		}
		e.span.End = append(e.span.End[:0], r.Key...)
		e.rows, e.bytes = e.rows+1, e.bytes+int64(len(r.Key)+len(r.Value))
		e.maxValue = max(e.maxValue, int64(len(r.Value)))
		return nil
	})
	finish()
	slices.SortStableFunc(st.extents, func(a, b extent) int {
		return bytes.Compare(a.span.Start, b.span.Start)
	})
	return err
}

// Rows returns the live rows of a span in key order, with their original timestamps. The span must
// lie within Options.Spans. The iterator must be closed before the State is.
//
// Iterators may be used concurrently, and each holds up to 100 MiB of parts. Each reads the sorted
// log, and its first part, from the beginning. To read many small spans, read one that covers them.
func (st *State) Rows(ctx context.Context, span format.Span) rows.Iterator {
	if !st.spans.covers(span.Intersect(format.AllKeys())) {
		return failed{errors.New("cannot read a span of the backup that was not opened")}
	}
	log, err := st.log.Iterate(ctx)
	if err != nil {
		return failed{err}
	}
	base := iterateParts(ctx, st.backup, st.Parts, span, prefetchBytes, func(int64) {})
	return state(base, clip(log, span))
}

// Size returns upper bounds for the number of rows in a span, and for the bytes of their keys and
// values. It counts whole parts, and counts a key that the log overwrites twice.
func (st *State) Size(span format.Span) (count, size int64) {
	for _, e := range st.extents {
		if e.span.Overlaps(span) {
			count, size = count+e.rows, size+e.bytes
		}
	}
	return count, size
}

// MaxValue returns an upper bound for the size of a value in a span. Like Size, it counts whole
// parts, including the values that the log overwrites.
func (st *State) MaxValue(span format.Span) (size int64) {
	for _, e := range st.extents {
		if e.span.Overlaps(span) {
			size = max(size, e.maxValue)
		}
	}
	return size
}

// SplitKeys returns increasing keys inside a span that divide it into pieces of roughly pieceBytes,
// as Size counts them. It cannot divide a part.
func (st *State) SplitKeys(span format.Span, pieceBytes int64) (keys [][]byte) {
	last, size := span.Start, int64(0)
	for _, e := range st.extents {
		if !e.span.Overlaps(span) {
			continue
		}
		if size > 0 && size+e.bytes > pieceBytes && bytes.Compare(e.span.Start, last) > 0 {
			last, size = e.span.Start, 0
			keys = append(keys, last)
		}
		size += e.bytes
	}
	return keys
}

// Close releases the sorted log.
func (st *State) Close() error { return st.log.Close() }

// Changes returns all versions in (after, At] of the keys in opts.Spans, including deletions, in
// the order of rows.Compare. It has read and checked the log when it returns. If the snapshot's
// timeline does not reach back to after, the error matches ErrNotCovered.
func (s *Snapshot) Changes(
	ctx context.Context, after hlc.Timestamp, opts Options,
) (rows.Iterator, error) {
	t, err := loadTimeline(ctx, s.backup, s.Timeline, func([]Base) hlc.Timestamp { return after })
	if err != nil {
		return nil, err
	}
	links, err := t.chain(after, s.At)
	if hole, ok := errors.AsType[*HoleError](err); ok && hole.From < s.Base.From {
		return nil, fmt.Errorf("%w: its log does not reach back to %s", ErrNotCovered, timeOf(after))
	}
	if err != nil {
		return nil, err
	}
	set := newSpanSet(opts.Spans...)
	logs, err := logSources(ctx, s.backup, links, set)
	if err != nil {
		return nil, err
	}
	keep := func(r rows.Row) bool { return set.contains(r.Key) }
	sorter, err := sortLog(ctx, s.backup, logs, opts.TempDir, keep, progress(opts.Progress, logs))
	if err != nil {
		return nil, err
	}
	return sorter.Sort(ctx)
}
