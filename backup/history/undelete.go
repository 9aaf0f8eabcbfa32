package history

import (
	"bytes"
	"context"
	"errors"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// End returns the last moment of the snapshot's timeline.
func (s *Snapshot) End() hlc.Timestamp { return s.listing.Checkpoint }

// ReadLater checks and sorts the log in (At, End], for Later and Deleted.
func (st *State) ReadLater(ctx context.Context) (err error) {
	st.later, err = st.sortChanges(ctx, st.listing, st.At, st.End(),
		Options{Spans: st.spans, TempDir: st.tempDir})
	return err
}

// Later returns the rows of a span and all its later versions. ReadLater must have succeeded.
func (st *State) Later(ctx context.Context, span format.Span) rows.Iterator {
	if st.later == nil {
		return failed{errors.New("cannot read a part of the log that was not opened")}
	}
	log, err := st.later.Iterate(ctx)
	if err != nil {
		return failed{err}
	}
	return rows.Merge(st.Rows(ctx, span), clip(log, span))
}

// Deleted returns the last value of each key that was deleted after At, and is absent at End.
// ReadLater must have succeeded.
func (st *State) Deleted(ctx context.Context, span format.Span) rows.Iterator {
	return &lastValues{Iterator: st.Later(ctx, span)}
}

type lastValues struct {
	rows.Iterator
	key     []byte
	wanted  bool          // all versions of key so far are deletions
	deleted hlc.Timestamp // the earliest of them
}

func (l *lastValues) Next() (rows.Row, error) {
	for {
		row, err := l.Iterator.Next()
		switch {
		case err != nil:
			return row, err
		case !bytes.Equal(row.Key, l.key):
			l.key, l.wanted = append(l.key[:0], row.Key...), row.Deleted
		case l.wanted && !row.Deleted:
			// A value that had expired must stay absent, even if a restore delays its expiry.
			if l.wanted = false; !kv.Expired(row.Expiry, l.deleted) {
				return row, nil
			}
		}
		l.deleted = row.Timestamp
	}
}
