package history

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Latest selects the newest restorable moment.
const Latest = hlc.MaxTimestamp

// ErrNotCovered means that the backup does not hold a moment, although nothing is damaged.
var ErrNotCovered = errors.New("the backup does not cover the requested time")

// Snapshot is a restorable moment, and the objects that it needs.
type Snapshot struct {
	Timeline format.Timeline
	At       hlc.Timestamp
	// Base is the base backup that the state is built from, and Parts its manifest.
	Base  format.Object
	Parts []format.Part
	// Checkpoint is the highest timestamp in the whole backup. For Latest, it is above At only if a
	// newer timeline has begun and has no base backup yet.
	Checkpoint hlc.Timestamp
	// Doubt is a warning that users must see, or ""; see Timeline.Doubt.
	Doubt string

	backup *format.Backup
	links  []link // cover (Base.From, At]
}

// Find returns the snapshot at a timestamp, or at Latest. It lists only the log that it needs, and
// reads one manifest. The error matches ErrNotCovered if the moment is outside the retention, and
// format.ErrDamaged if an object is missing. Latest never falls back to an earlier moment because
// of damage.
func Find(ctx context.Context, b *format.Backup, at hlc.Timestamp) (*Snapshot, error) {
	c, err := load(ctx, b, func(bases []Base) (start hlc.Timestamp) {
		// Without a base backup for the moment, the log is needed only for its end.
		for _, base := range slices.Backward(bases) {
			if base.Expired == 0 && !base.Missing {
				if base.To <= at {
					return base.From
				}
				start = max(start, base.From)
			}
		}
		return start
	})
	if err != nil {
		return nil, err
	}
	s, err := c.find(at)
	if errors.Is(err, ErrNotCovered) {
		if c, err = Load(ctx, b); err != nil {
			return nil, err
		}
		if s, err = c.find(at); errors.Is(err, ErrNotCovered) {
			err = notCovered(at, c.Intervals())
		}
	}
	if err != nil {
		return nil, err
	}
	s.backup = b
	if s.Parts, err = b.ReadManifest(ctx, s.Base); err != nil {
		return nil, err
	}
	return s, nil
}

// find prefers the newer of two timelines, unless they are different histories.
func (c *Catalog) find(at hlc.Timestamp) (*Snapshot, error) {
	for _, t := range slices.Backward(c.Timelines) {
		s, err := t.find(at)
		if s != nil {
			if err := c.Ambiguous(t, at); err != nil {
				return nil, err
			}
			s.Checkpoint, s.Doubt = c.Checkpoint(), cmp.Or(t.Doubt(s.At), c.ForkWarning(t, s.At))
		}
		if s != nil || err != nil {
			return s, err
		}
	}
	return nil, ErrNotCovered
}

// find returns neither a snapshot nor an error if the timeline does not claim to hold the moment.
func (t *Timeline) find(at hlc.Timestamp) (*Snapshot, error) {
	var missing error
	for _, base := range slices.Backward(t.Bases) {
		if base.Expired != 0 || base.To > at {
			continue
		}
		if at == Latest {
			at = t.promised(base)
		}
		if at > t.promised(base) {
			break
		}
		if base.Missing { // an older base backup and a longer log give the same state
			missing = &format.DamageError{Name: base.String()}
			continue
		}
		links, err := t.chain(base.From, at)
		if err != nil {
			return nil, errors.Join(missing, err)
		}
		return &Snapshot{Timeline: t.ID, At: at, Base: base.Object, links: links}, nil
	}
	return nil, missing
}

// notCovered names the nearest restorable moments.
func notCovered(at hlc.Timestamp, intervals []Interval) error {
	earlier, later := hlc.Timestamp(0), hlc.MaxTimestamp
	for _, in := range intervals {
		if in.To < at {
			earlier = max(earlier, in.To)
		} else {
			later = min(later, in.From)
		}
	}
	moment := func(ts hlc.Timestamp) string { return fmt.Sprintf("%s (--at %d)", timeOf(ts), ts) }
	switch {
	case len(intervals) == 0:
		return fmt.Errorf("%w: it has no complete base backup yet; create one with flotilla backup run --once", ErrNotCovered)
	case earlier == 0:
		return fmt.Errorf("%w: %s is before its first moment, %s", ErrNotCovered, timeOf(at), moment(later))
	case later == hlc.MaxTimestamp:
		return fmt.Errorf("%w: %s is after its last moment, %s; omit --at for the latest state, or wait: a running agent extends the backup within seconds of a write, and once a minute while nothing is written", ErrNotCovered, timeOf(at), moment(earlier))
	}
	return fmt.Errorf("%w: %s is in a gap between %s and %s", ErrNotCovered, timeOf(at), moment(earlier), moment(later))
}

// Missing returns the spans that the base backup lacks, because it was exported from a damaged
// store. Backups of a running cluster have none.
func (s *Snapshot) Missing() (spans []format.Span) {
	for _, p := range s.Parts {
		if p.Missing {
			spans = append(spans, p.Span)
		}
	}
	return spans
}
