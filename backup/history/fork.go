package history

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// A cluster that is started from copies of another one's disks has the same ID, and so does one
// that was rolled back. Nothing in a backup tells which history is the real one, so readers make
// the user choose (format.Backup.WithTimeline).

// ErrForked means that a cluster has two histories.
var ErrForked = errors.New("the cluster has two histories")

// maxOverlap is how long an agent may extend a timeline after its successor has started another.
const maxOverlap = 10 * time.Second

// Ambiguous returns an ErrForked if another history competes with a timeline for a moment, or for
// Latest.
func (c *Catalog) Ambiguous(t *Timeline, at hlc.Timestamp) error {
	began := hlc.Timestamp(t.ID)
	for _, older := range c.Timelines {
		end := older.Checkpoint
		overlaps := before(end, maxOverlap) > began || end > max(t.Checkpoint, began)
		if older.ID < t.ID && overlaps && (at == Latest || at <= end) {
			return fmt.Errorf("%w: timeline %v of the backup continued until %s, although timeline %v began at %s, as when a copy of the cluster runs an agent too; choose one with --timeline (the older is usually the original)",
				ErrForked, older.ID, timeOf(end), t.ID, timeOf(began))
		}
	}
	for _, f := range c.Forks {
		// A history that has continued since then still has a cluster, so it only gets a warning.
		if at == Latest && f.Timeline >= t.ID && c.Checkpoint() <= f.End {
			return fmt.Errorf("%w: %s; accept the stored history with --timeline %v, or choose that moment", ErrForked, describeFork(f), t.ID)
		}
	}
	return nil
}

// ForkWarning returns a warning if a cluster has disputed a moment of a timeline, and otherwise "".
func (c *Catalog) ForkWarning(t *Timeline, at hlc.Timestamp) string {
	for _, f := range c.Forks {
		if f.Timeline == t.ID && at > f.Agreed {
			return describeFork(f) + "; check that the backup was written by the original cluster and not by a copy"
		}
	}
	return ""
}

func describeFork(f format.Fork) string {
	return fmt.Sprintf("an agent found that its cluster differs from the backup after %s (--at %d)", timeOf(f.Agreed), f.Agreed)
}

// Rival returns a timeline that shows another history to be using the backup, or 0. own is the
// timeline that the cluster has recorded.
func Rival(ctx context.Context, b *format.Backup, own format.Timeline) (format.Timeline, error) {
	all, err := b.Timelines(ctx)
	if err != nil {
		return 0, err
	}
	limit := hlc.New(hlc.Timestamp(own).Wall()+maxOverlap.Milliseconds(), 0)
	for _, id := range all {
		if id > own {
			return id, nil
		}
		if id < own {
			if late, err := b.Logs(ctx, id, limit); err != nil || len(late) > 0 {
				return id, err
			}
		}
	}
	return 0, nil
}
