package agent

import (
	"context"
	"fmt"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A cluster's data is its own only after a real promotion. The marker of a standby's copy pauses
// the backup, but a drill removes that marker too. The mode's record shows a copy or a drill from
// before that removal until a real promotion. Reading it together with the markers therefore
// keeps drills out of the log, by the argument in pause.go.

var (
	errStandby = fmt.Errorf("%w, because the cluster is a standby: it continues after flotilla standby promote", ErrPaused)
	errDrill   = fmt.Errorf("%w, because a drill's writes must not be restored: end the drill with flotilla standby run --replace, or keep its data for good with flotilla mode read-write --force", ErrPaused)
)

// pausedByMode returns an ErrPaused if the cluster holds a standby's copy or a drill. Until the
// copy begins, an old primary's last writes must still be stored.
func pausedByMode(r *metapb.ModeRecord) error {
	switch {
	case r.InDrill() && !canary.On(canary.AgentStoresDrill):
		return errDrill
	case r.GetStandby().GetSnapshot() != 0, r.GetStandby() != nil && r.GetPromoted().GetDrill():
		return errStandby
	}
	return nil
}

// checkOwnData returns an error unless the cluster's data may continue the timeline.
func (t *tenure) checkOwnData(r *metapb.ModeRecord) error {
	err := pausedByMode(r)
	// A failback recognizes a promotion's descendants by their timeline.
	if err == nil && uint64(t.timeline) < r.GetPromoted().GetApplied() {
		return &brokenError{reason: "the cluster has been promoted"}
	}
	return err
}

// checkOverwrite is pausedByMode for an agent without a tenure. It also notes in the backup that
// its latest state is outdated.
func (a *agent) checkOverwrite(ctx context.Context, rec record.Backup, r *metapb.ModeRecord) error {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	paused := pausedByMode(r)
	timeline, _ := parseTimeline(rec.Timeline)
	note := format.Overwrite{
		Timeline: timeline, End: logLimit(rec),
		Drill: r.GetPromoted().GetDrill() && uint64(timeline) > r.GetPromoted().GetSnapshot(),
	}
	if paused != nil && timeline != 0 && note != a.overwriteNoted {
		if err := a.Backup.WriteNote(ctx, note); err != nil {
			return fmt.Errorf("%w (it cannot be marked as outdated: %v)", paused, err)
		}
		a.overwriteNoted = note
	}
	return paused
}
