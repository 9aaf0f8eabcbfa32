package history

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
)

var errStopped = errors.New("the caller stopped the iteration")

// Versions yields the versions of a key that the backup holds, newest first, down to the timestamp
// since. They include deletions, and the version with which each interval begins. What happened in
// a gap between intervals is unknown. A row is valid until the next is yielded. The search
// continues after an error that matches format.ErrDamaged.
//
// The log has no index, so this reads all of it, from its end until the caller stops.
func (c *Catalog) Versions(
	ctx context.Context, b *format.Backup, key []byte, since hlc.Timestamp,
) iter.Seq2[rows.Row, error] {
	return func(yield func(rows.Row, error) bool) {
		s := versionSearch{backup: b, key: key, since: since, yield: yield}
		for _, t := range slices.Backward(c.Timelines) {
			if err := s.search(ctx, t); err != nil {
				if !errors.Is(err, errStopped) {
					yield(rows.Row{}, err)
				}
				return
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
	below  hlc.Timestamp // the same within the current timeline, because timelines may overlap
}

// search reads the log back to each base backup, and then that backup's part. Any of the parts may
// hold a version whose log file is damaged.
func (s *versionSearch) search(ctx context.Context, t *Timeline) error {
	s.below = hlc.MaxTimestamp
	p, set, upto := newPlanner(s.backup, t), newSpanSet(format.KeySpan(s.key)), hlc.MaxTimestamp
	var lastPart format.Name
	for _, base := range slices.Backward(t.Bases) {
		if base.Expired != 0 || upto < s.since {
			continue
		}
		from := max(base.From, max(s.since, 1)-1)
		sources, lost, err := p.logSources(ctx, from, min(upto, t.promised(base)), set)
		if len(lost) > 0 {
			err = s.report(lost[0].cause)
		}
		if err != nil {
			return err
		}
		// The parts of a log file keep their order, in which a key's versions run from new to old.
		slices.SortStableFunc(sources, func(a, b source) int { return cmp.Compare(b.upto, a.upto) })
		if upto = min(upto, base.From); s.since <= base.To {
			parts, err := s.backup.ReadManifest(ctx, base.Object)
			if err := s.report(err); err != nil {
				return err
			}
			for _, part := range partSources(parts, set) {
				if part.upto = base.To; part.Name != lastPart {
					sources, lastPart = append(sources, part), part.Name
				}
			}
		}
		if err := fetchAll(ctx, s.backup, sources, s.read); err != nil {
			return err
		}
	}
	return nil
}

func (s *versionSearch) read(d *download) error {
	return s.report(d.each(s.backup, func(r rows.Row) error {
		if !bytes.Equal(r.Key, s.key) || r.Timestamp <= d.after || r.Timestamp > d.upto ||
			r.Timestamp < s.since || r.Timestamp == s.last || r.Timestamp >= s.below {
			return nil
		}
		if s.last, s.below = r.Timestamp, r.Timestamp; !s.yield(r, nil) {
			return errStopped
		}
		return nil
	}))
}

// report yields an error about damage, and returns any other.
func (s *versionSearch) report(err error) error {
	switch {
	case !errors.Is(err, format.ErrDamaged):
		return err
	case s.yield(rows.Row{}, err):
		return nil
	}
	return errStopped
}
