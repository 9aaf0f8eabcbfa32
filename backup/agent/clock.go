package agent

import (
	"context"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const (
	// clockEvery is short, because a cluster may be lost soon after its clocks were set.
	clockEvery = time.Second
	// skewSlackMillis keeps errors of measurement from causing new notes.
	skewSlackMillis = 1000
)

// clockNotes keeps the target's notes on the cluster time current. Without them, a restore would
// take stored expiries for times of day, and drop keys that have not expired.
type clockNotes struct {
	backup *format.Backup
	show   func(context.Context) (*adminpb.ShowClockReply, error)
	last   *format.Clock // nil until it has been read
}

func (n *clockNotes) update(ctx context.Context) error {
	r, err := n.show(ctx)
	if err != nil || r == nil {
		return err
	}
	if n.last == nil {
		last, err := n.backup.Clock(ctx)
		if err != nil {
			return err
		}
		n.last = &last
	}
	old := *n.last
	next := hlc.TimeOfDayOf(r)
	next.Corrected, next.Doubts = max(old.Corrected, next.Corrected), old.Doubts.Union(next.Doubts)
	if r.GetSteppedMillis() <= old.Corrected && !outdated(old.TimeOfDay, next) {
		return nil
	}
	n.last = nil // a write that fails may still have been stored
	// The step comes first, so that a crash in between can only delay expiries.
	steps, err := n.backup.Steps(ctx)
	if err != nil {
		return err
	}
	if step, ok := steps.Unnoted(r.GetSteppedMillis(), r.GetSkippedMillis()); ok {
		if err := n.backup.WriteNote(ctx, step); err != nil {
			return err
		}
	}
	return n.backup.ReplaceClock(ctx, old, next)
}

// outdated reports whether a note must be replaced. A correction in progress changes the report
// every second, but only within the times that the skew already puts in doubt.
func outdated(old, next hlc.TimeOfDay) bool {
	switch {
	case max(next.Skew-old.Skew, old.Skew-next.Skew) > skewSlackMillis:
		return true
	case next.Skew == 0:
		return next.Corrected > old.Corrected || !slices.Equal(next.Doubts, old.Doubts)
	}
	return next.Since != 0 && (old.Since == 0 || next.Since < old.Since-skewSlackMillis)
}

// noteClock updates the notes once.
func (a *agent) noteClock(ctx context.Context) error {
	if err := (&clockNotes{backup: a.Backup, show: a.showClock}).update(ctx); err != nil {
		return fmt.Errorf("note the cluster time: %w", err)
	}
	return nil
}

// followClock updates the notes until ctx ends.
func (a *agent) followClock(ctx context.Context) {
	notes := clockNotes{backup: a.Backup, show: a.showClock}
	for failing := false; ctx.Err() == nil; _ = ctxtime.Sleep(ctx, clockEvery) {
		err := notes.update(ctx)
		if err != nil && !failing && ctx.Err() == nil {
			a.Logger.Warn("cannot note the cluster time; retrying", "error", err)
		}
		failing = err != nil
	}
}
