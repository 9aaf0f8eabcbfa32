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

// ErrIncomplete means that a base backup lacks some of the requested keys; see State.Missing.
var ErrIncomplete = errors.New("the backup is incomplete")

// Options configures the reading of a snapshot. The zero value is valid.
type Options struct {
	// Spans holds the keys that will be read, in any order. If it is empty, all keys will be.
	Spans []format.Span
	// TempDir is where a large log is sorted. The default is os.TempDir.
	TempDir string
	// AllowMissing treats the spans of State.Missing as empty, instead of failing.
	AllowMissing bool
	// Salvage builds the state from whatever is intact, instead of failing with a *LossError. The
	// caller must report State.Losses.
	Salvage bool
	// Progress, if set, is called with the stored bytes that have been checked, and their total.
	Progress func(done, total int64)
}

// State is the data of a snapshot, checked and ready to be read. It must be closed.
type State struct {
	*Snapshot
	// Damage lists the damaged objects that were met and avoided.
	Damage []error
	// Losses is empty if the state is exact, which it always is without Options.Salvage.
	Losses []Loss

	spans   spanSet
	tempDir string
	plan    *plan
	log     *rows.Sorter
	later   *rows.Sorter // see ReadLater
	extents []extent     // ordered by start
}

// extent is the size of a part, or of a stretch of the sorted log.
type extent struct {
	span        format.Span
	rows, bytes int64
	maxValue    int64 // an upper bound
}

// logExtentBytes is the resolution of size estimates and split keys for data in the log.
const logExtentBytes = 1 << 20

// Find is like Locate, but fails with a *LossError if the names and manifests show that some keys
// cannot be restored. Latest never falls back to an earlier moment because of damage.
func Find(ctx context.Context, b *format.Backup, at hlc.Timestamp) (*Snapshot, error) {
	s, err := Locate(ctx, b, at)
	if err != nil {
		return nil, err
	}
	p := s.planner()
	plan, err := p.plan(ctx, s.At, newSpanSet())
	if err == nil {
		err = p.refuse(plan.losses)
	}
	if err != nil {
		return nil, err
	}
	return s, nil
}

func (s *Snapshot) planner() *planner {
	p := newPlanner(s.backup, s.listing)
	p.partial = true
	return p
}

// Open downloads and checks every object that the spans need, so that a restore can refuse a
// damaged backup before it writes. It replaces a damaged object with others that give the same
// state, and fails with a *LossError if there are none. It also sorts the log, once for all spans.
// Parts are not kept: State.Rows downloads and checks them again.
func (s *Snapshot) Open(ctx context.Context, opts Options) (_ *State, err error) {
	st := &State{Snapshot: s, spans: newSpanSet(opts.Spans...), tempDir: opts.TempDir}
	p, checked := s.planner(), map[format.Name]bool{}
	for p.salvage = opts.Salvage; st.log == nil; { // each repetition avoids more objects
		if st.plan, err = p.plan(ctx, s.At, st.spans); err != nil {
			return nil, err
		}
		if err := p.refuse(st.plan.losses); err != nil {
			return nil, err
		}
		for _, span := range st.Missing() {
			if st.spans.overlaps(span) && !opts.AllowMissing {
				return nil, fmt.Errorf("%w: it was exported from a damaged store, in which the keys from %s to %s were unreadable",
					ErrIncomplete, humanize.Key(span.Start), humanize.Key(span.End))
			}
		}
		if err := st.readPlan(ctx, p, checked, opts.Progress); err != nil {
			return nil, err
		}
	}
	st.Damage, st.Losses = p.damage, st.plan.losses
	for _, c := range st.plan.parts(st.spans) {
		maxValue := cmp.Or(c.part.MaxValue, c.part.Bytes)
		st.extents = append(st.extents, extent{c.span, c.part.Rows, c.part.Bytes, maxValue})
	}
	if err := st.measureLog(ctx); err != nil {
		return nil, errors.Join(err, st.Close())
	}
	return st, nil
}

// readPlan checks the plan's objects, and notes the damaged ones in p. If there are none, it sets
// st.log.
func (st *State) readPlan(
	ctx context.Context, p *planner, checked map[format.Name]bool, report func(done, total int64),
) error {
	known, parts := len(p.damage), st.plan.parts(st.spans)
	parts = slices.DeleteFunc(parts, func(s source) bool { return checked[s.Name] })
	read := progress(report, parts, st.plan.logs)
	done := func(size int64, err error) error {
		read(size)
		return p.note(err)
	}
	// A part that matches the hash in its manifest is the one that was written, so decoding it
	// would find nothing more.
	err := fetchAll(ctx, st.backup, parts, func(d *download) error {
		checked[d.Name] = true
		return done(d.Size, d.err)
	})
	if err != nil || len(p.damage) > known {
		return err
	}
	var newest hlc.Timestamp
	for _, c := range st.plan.pieces {
		newest = max(newest, c.part.Timestamp)
	}
	// A version that is older than its part must be dropped: a hole may hide its deletion.
	log, err := sortLog(ctx, st.backup, st.plan.logs, st.tempDir, func(r *rows.Row) bool {
		return st.spans.contains(r.Key) &&
			(r.Timestamp > newest || r.Timestamp > st.plan.partAt(r.Key).Timestamp)
	}, done)
	if err == nil && len(p.damage) > known {
		return log.Close()
	}
	st.log = log
	return err
}

// Missing returns the spans that the base backup lacks, because it was exported from a damaged
// store. Backups of a running cluster have none. A salvage counts them as losses instead.
func (st *State) Missing() (spans []format.Span) {
	for _, c := range st.plan.pieces {
		if c.part.Missing {
			spans = append(spans, c.span)
		}
	}
	return spans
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
	err = rows.Each(live{rows.Newest(it)}, func(r rows.Row) error {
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
	parts := st.plan.parts(newSpanSet(span))
	base := iterateParts(ctx, st.backup, parts, prefetchBytes, func(int64) {})
	return state(clip(base, span), clip(log, span))
}

// Opened is Rows for all of Options.Spans, in one pass.
func (st *State) Opened(ctx context.Context) rows.Iterator {
	log, err := st.log.Iterate(ctx)
	if err != nil {
		return failed{err}
	}
	base := iterateParts(ctx, st.backup, st.plan.parts(st.spans), prefetchBytes, func(int64) {})
	return state(selected{base, st.spans}, log)
}

// selected skips the rows outside a set.
type selected struct {
	rows.Iterator
	set spanSet
}

func (s selected) Next() (rows.Row, error) {
	for {
		if row, err := s.Iterator.Next(); err != nil || s.set.contains(row.Key) {
			return row, err
		}
	}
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
func (st *State) Close() error {
	if st.later != nil {
		return errors.Join(st.log.Close(), st.later.Close())
	}
	return st.log.Close()
}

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
	sorter, err := s.sortChanges(ctx, t, after, s.At, opts)
	if hole, ok := errors.AsType[*HoleError](err); ok && hole.From < s.Base.From {
		return nil, fmt.Errorf("%w: its log does not reach back to %s", ErrNotCovered, timeOf(after))
	}
	if err != nil {
		return nil, err
	}
	return sorter.Sort(ctx)
}

func (s *Snapshot) sortChanges(
	ctx context.Context, t *Timeline, after, upto hlc.Timestamp, opts Options,
) (*rows.Sorter, error) {
	set := newSpanSet(opts.Spans...)
	logs, err := wholeLogSources(ctx, s.backup, t, after, upto, set)
	if err != nil {
		return nil, err
	}
	keep := func(r *rows.Row) bool { return set.contains(r.Key) }
	return sortLog(ctx, s.backup, logs, opts.TempDir, keep, strictly(progress(opts.Progress, logs)))
}
