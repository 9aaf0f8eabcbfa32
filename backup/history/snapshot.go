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

// Snapshot is a moment that the backup claims to hold.
type Snapshot struct {
	Timeline format.Timeline
	At       hlc.Timestamp
	// Base is the last base backup that ended at or before the moment.
	Base format.Object
	// Checkpoint is the highest timestamp in the whole backup. For Latest, it is above At only if a
	// newer timeline has begun and has no base backup yet.
	Checkpoint hlc.Timestamp
	// Previous is the last moment before At that an older timeline claims to hold, or 0.
	Previous hlc.Timestamp
	// Doubt is a warning that users must see, or ""; see Timeline.Doubt.
	Doubt string
	// Mismatched is set if the doubt is a failed verification.
	Mismatched bool

	backup  *format.Backup
	listing *Timeline // may lack the log before Base
}

// Locate returns the snapshot at a timestamp, or at Latest. It lists only the log that it needs,
// and checks no object. The error matches ErrNotCovered if the moment is outside the retention.
func Locate(ctx context.Context, b *format.Backup, at hlc.Timestamp) (*Snapshot, error) {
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
	return s, nil
}

// find prefers the newer of two timelines, unless they are different histories.
func (c *Catalog) find(at hlc.Timestamp) (*Snapshot, error) {
	for i, t := range slices.Backward(c.Timelines) {
		if s := t.find(at); s != nil {
			if err := c.Ambiguous(t, at); err != nil {
				return nil, err
			}
			mismatch := t.Doubt(s.At)
			s.Checkpoint, s.Mismatched = c.Checkpoint(), mismatch != ""
			s.Doubt = cmp.Or(mismatch, c.ForkWarning(t, s.At))
			for _, older := range c.Timelines[:i] {
				if end := older.find(Latest); end != nil && end.At < s.At {
					s.Previous = end.At
				}
			}
			return s, nil
		}
	}
	return nil, ErrNotCovered
}

// find returns nil if the timeline does not claim to hold the moment.
func (t *Timeline) find(at hlc.Timestamp) *Snapshot {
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
		return &Snapshot{Timeline: t.ID, At: at, Base: base.Object, listing: t}
	}
	return nil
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
