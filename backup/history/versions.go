package history

import (
	"bytes"
	"context"
	"errors"
	"iter"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

var errStopped = errors.New("the caller stopped the iteration")

// Versions yields the versions of a key that the restorable intervals hold, newest first, down to
// the timestamp since. They include deletions, and the version with which each interval begins.
// What happened in a gap between intervals is unknown. A row is valid until the next is yielded.
//
// The log has no index, so this reads all of it, from its end until the caller stops.
func (c *Catalog) Versions(
	ctx context.Context, b *format.Backup, key []byte, since hlc.Timestamp,
) iter.Seq2[rows.Row, error] {
	return func(yield func(rows.Row, error) bool) {
		s := versionSearch{backup: b, key: key, since: since, yield: yield}
		for _, t := range slices.Backward(c.Timelines) {
			for _, in := range slices.Backward(t.Intervals()) {
				if err := s.search(ctx, t, in); err != nil {
					if !errors.Is(err, errStopped) {
						yield(rows.Row{}, err)
					}
					return
				}
			}
		}
	}
}

type versionSearch struct {
	backup *format.Backup
	key    []byte
	since  hlc.Timestamp
	yield  func(rows.Row, error) bool
	last   hlc.Timestamp // of the version that was yielded last
}

func (s *versionSearch) search(ctx context.Context, t *Timeline, in Interval) error {
	if in.To < s.since {
		return nil
	}
	base, set := in.Bases[0], newSpanSet(format.KeySpan(s.key))
	links, err := t.chain(max(base.From, max(s.since, 1)-1), in.To)
	if err != nil {
		return err
	}
	// The parts of one log file keep their order, in which a key's versions run from new to old.
	slices.Reverse(links)
	sources, err := logSources(ctx, s.backup, links, set)
	if err != nil {
		return err
	}
	if s.since <= base.From {
		parts, err := s.backup.ReadManifest(ctx, base.Object)
		if err != nil {
			return err
		}
		for _, part := range partSources(parts, set) {
			part.upto = base.From // the log has any later version
			sources = append(sources, part)
		}
	}
	return fetchAll(ctx, s.backup, sources, func(d *download) error {
		if d.err != nil {
			return d.err
		}
		return d.each(s.backup, d.blob, func(r rows.Row) error {
			if !bytes.Equal(r.Key, s.key) || r.Timestamp <= d.after || r.Timestamp > d.upto ||
				r.Timestamp < s.since || r.Timestamp == s.last {
				return nil
			}
			if s.last = r.Timestamp; !s.yield(r, nil) {
				return errStopped
			}
			return nil
		})
	})
}
