package history

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// A span is deleted page by page, and each page has its own timestamp. The log does not say which
// request wrote a version, so this file recognizes a deletion by its shape, which is the same for
// every client release: neighboring keys are deleted in key order, and no key that existed before
// survives between them. That also joins an interrupted deletion with its repetition. It cannot
// tell those from two deletions of neighboring spans, so the result only informs users.

const (
	// MaxDeletionPause is the longest pause within a deletion that has pages of several keys.
	MaxDeletionPause = time.Hour
	// maxKeyPause is the longest pause between keys that are deleted one by one.
	maxKeyPause = 10 * time.Second
	// maxOpenDeletions bounds the deletions that are tracked across one key. Any further version
	// that deletes the key is reported as a deletion of its own.
	maxOpenDeletions = 64
)

// Deletion is a run of neighboring keys that were deleted together.
type Deletion struct {
	// From and To are its first and last versions. Every key still existed at From-1.
	From, To    hlc.Timestamp
	First, Last []byte
	Keys        int64
	// Paged is set if some keys have the same version, unlike keys that are deleted one by one.
	Paged bool
}

// Deletions calls found for each deletion in the restorable intervals that is later than after.
// Damaged objects are skipped, and the first is then returned.
func (c *Catalog) Deletions(
	ctx context.Context, b *format.Backup, span format.Span, after hlc.Timestamp,
	found func(Deletion),
) (damage, err error) {
	for _, t := range c.Timelines {
		for _, in := range t.Intervals() {
			if in.To <= after {
				continue
			}
			s := &Snapshot{Timeline: t.ID, At: in.To, backup: b, listing: t}
			st, err := s.Open(ctx, Options{Spans: []format.Span{span}, Salvage: true})
			if err != nil {
				return nil, err
			}
			p := newPlanner(b, t)
			err = st.deletions(ctx, p, st.spans, max(after, in.From), in.To, 0, found)
			if err = errors.Join(err, st.Close()); err != nil {
				return nil, err
			}
			if damage == nil && len(p.damage) > 0 {
				damage = p.damage[0]
			}
		}
	}
	return damage, nil
}

// DeletionsInProgress calls found for each deletion in the spans that had begun at the state's
// moment, and continued after it. It reads MaxDeletionPause of the log on either side. The state
// must hold the spans, and all keys between them.
func (st *State) DeletionsInProgress(
	ctx context.Context, spans []format.Span, found func(Deletion),
) error {
	after := before(st.At, MaxDeletionPause)
	upto := min(st.listing.Checkpoint, hlc.New(st.At.Wall()+MaxDeletionPause.Milliseconds(), 0))
	if upto <= st.At {
		return nil
	}
	t, err := loadTimeline(ctx, st.backup, st.Timeline, func([]Base) hlc.Timestamp { return after })
	if err != nil {
		return err
	}
	return st.deletions(ctx, newPlanner(st.backup, t), newSpanSet(spans...), after, upto, st.At,
		func(d Deletion) {
			if d.From <= st.At && st.At < d.To {
				found(d)
			}
		})
}

// deletions finds the deletions in (after, upto], which must include the state's moment. The state
// supplies the survivors: a key without a version in the interval existed throughout if it did at
// that moment. If across is not 0, only deletions that continue across that moment are needed.
func (st *State) deletions(
	ctx context.Context, p *planner, set spanSet, after, upto, across hlc.Timestamp,
	found func(Deletion),
) (err error) {
	sources, _, err := p.logSources(ctx, after, upto, set)
	if err != nil {
		return err
	}
	var hull format.Span // of the deleted keys
	first, last := hlc.MaxTimestamp, hlc.Timestamp(0)
	log, err := sortLog(ctx, p.backup, sources, st.tempDir, func(r *rows.Row) bool {
		if r.Value = nil; !r.Deleted || !set.contains(r.Key) {
			return set.contains(r.Key)
		}
		if hull.Start == nil || bytes.Compare(r.Key, hull.Start) < 0 {
			hull.Start = append(hull.Start[:0], r.Key...)
		}
		if bytes.Compare(r.Key, hull.End) >= 0 {
			hull.End = append(append(hull.End[:0], r.Key...), 0)
		}
		first, last = min(first, r.Timestamp), max(last, r.Timestamp)
		return true
	}, func(_ int64, err error) error { return p.note(err) })
	if err != nil {
		return err
	}
	if last <= across || across != 0 && first > across {
		return log.Close()
	}
	changes, err := log.Sort(ctx)
	if err != nil {
		return err
	}
	f := deletionFinder{found: found}
	if err := rows.Each(rows.Merge(st.Rows(ctx, hull), changes), f.add); err != nil {
		return err
	}
	f.endKey()
	for _, d := range f.open {
		found(d.Deletion)
	}
	return nil
}

// deletionFinder groups the versions of a sorted stream into deletions.
type deletionFinder struct {
	found func(Deletion)
	open  []openDeletion // ordered by their first key

	key     []byte
	last    hlc.Timestamp   // the key's previous version in the stream
	deleted []hlc.Timestamp // its deletions that no open one has taken
}

// openDeletion is a deletion that the next key may extend.
type openDeletion struct {
	Deletion
	// next is the current key's first version since From, and previous the one before it. They are
	// zero if they do not exist, and have no key or value.
	next, previous rows.Row
}

func (f *deletionFinder) add(r rows.Row) error {
	if r.Marks.OfLock() {
		return nil // it survives a range deletion, and its own deletion is a release
	}
	if !bytes.Equal(r.Key, f.key) {
		f.endKey()
		f.key = append(f.key[:0], r.Key...)
	} else if r.Timestamp == f.last {
		return nil
	}
	if f.last = r.Timestamp; r.Deleted && len(f.deleted) < maxOpenDeletions {
		f.deleted = append(f.deleted, r.Timestamp)
	} else if r.Deleted {
		f.found(f.begin(r.Timestamp))
	}
	version := rows.Row{Timestamp: r.Timestamp, Deleted: r.Deleted}
	for i := range f.open {
		switch d := &f.open[i]; {
		case r.Timestamp >= d.From:
			d.next = version
		case d.previous.Timestamp == 0:
			d.previous = version
		}
	}
	return nil
}

func (f *deletionFinder) begin(ts hlc.Timestamp) Deletion {
	return Deletion{From: ts, To: ts, First: bytes.Clone(f.key), Last: bytes.Clone(f.key), Keys: 1}
}

// endKey offers the current key to the open deletions. The one with the lowest first key has
// priority, so that a key that was deleted earlier does not take over the rest of a span.
func (f *deletionFinder) endKey() {
	open := f.open[:0]
	for _, d := range f.open {
		if f.extend(&d) {
			open = append(open, openDeletion{Deletion: d.Deletion})
		} else {
			f.found(d.Deletion)
		}
	}
	for _, ts := range f.deleted {
		if len(open) < maxOpenDeletions {
			open = append(open, openDeletion{Deletion: f.begin(ts)})
		} else {
			f.found(f.begin(ts))
		}
	}
	f.open, f.deleted = open, f.deleted[:0]
}

// extend adds the current key to a deletion if it belongs there, and reports whether the deletion
// may continue after it.
func (f *deletionFinder) extend(d *openDeletion) bool {
	pause := maxKeyPause
	if d.Paged {
		pause = MaxDeletionPause
	}
	var ts hlc.Timestamp
	switch {
	case slices.Contains(f.deleted, d.To):
		ts, d.Paged = d.To, true
	case d.next.Timestamp != 0 && before(d.next.Timestamp, pause) <= d.To:
		if ts = d.next.Timestamp; !d.next.Deleted {
			return true // a deletion spares the keys that are written meanwhile
		}
	case d.previous.Deleted:
		// A client that deletes keys one by one may do so in any order.
		ts = d.previous.Timestamp
		if d.Paged || ts < before(d.From, pause) || !slices.Contains(f.deleted, ts) {
			return true
		}
	default: // the key survived, unless it was created later
		return d.previous.Timestamp == 0 && !d.next.Deleted
	}
	i := slices.Index(f.deleted, ts)
	if i < 0 {
		return false
	}
	f.deleted = slices.Delete(f.deleted, i, i+1)
	d.From, d.To, d.Keys = min(d.From, ts), max(d.To, ts), d.Keys+1
	d.Last = append(d.Last[:0], f.key...)
	return true
}
