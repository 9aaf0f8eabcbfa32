package history

import (
	"context"
	"errors"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

// EachAt calls f for the rows that the spans of Options have at a moment of the tail's timeline.
func (t *Tail) EachAt(ctx context.Context, at hlc.Timestamp, f func(rows.Row) error) error {
	snapshot, err := Locate(ctx, t.Backup.WithTimeline(t.Timeline), at)
	if err != nil {
		return err
	}
	state, err := snapshot.Open(ctx, t.Options)
	if err != nil {
		return err
	}
	for i := 0; i < len(t.Options.Spans) && err == nil; i++ {
		err = rows.Each(state.Rows(ctx, t.Options.Spans[i]), f)
	}
	return errors.Join(err, state.Close())
}

// Of returns a tail of other spans at the same position, which reads to the end of the log.
func (t *Tail) Of(spans ...format.Span) *Tail {
	return &Tail{
		Backup: t.Backup, Timeline: t.Timeline, At: t.At, PastPromotion: true,
		Options: Options{Spans: spans, TempDir: t.Options.TempDir},
	}
}

// Lacks reports whether a key is certainly absent at the position and at all later moments. It
// starts with a base backup, which spares it the log for all but new keys.
func (t *Tail) Lacks(ctx context.Context, key []byte) (bool, error) {
	bases, err := LoadBases(ctx, t.Backup, t.Timeline)
	bases = slices.DeleteFunc(bases, func(b Base) bool { return b.Expired != 0 || b.Missing })
	if err != nil || len(bases) == 0 {
		return false, err
	}
	for len(bases) > 1 && bases[1].To <= t.At {
		bases = bases[1:]
	}
	search, found := t.Of(format.KeySpan(key)), false
	err = search.EachAt(ctx, bases[0].To, func(rows.Row) error {
		found = true
		return nil
	})
	for search.At = min(t.At, bases[0].To); err == nil && !found; {
		var chunk *Chunk
		if chunk, err = search.Next(ctx, func(*rows.Row) { found = true }); chunk == nil {
			return err == nil, err
		}
		search.At, err = chunk.End, chunk.Close()
	}
	return false, err
}
