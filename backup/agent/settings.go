package agent

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/ops/record"
)

// applySettings adopts the previous agent's settings where Config.Inherit allows it, and puts the
// result in the record. If the record is new or stale, the retention comes from the target: falling
// back to the default would delete what the usual agent keeps.
func (a *agent) applySettings(ctx context.Context, rec *record.Backup, stale bool) error {
	recorded := rec.Keep > 0
	if !recorded || stale {
		note, err := a.Backup.Retention(ctx)
		if err != nil {
			return err
		}
		if note.Keep > 0 {
			rec.Keep, rec.Weekly = note.Keep, note.Weekly
		}
	}
	if a.Inherit.Keep && rec.Keep > 0 {
		a.Retention.Keep = rec.Keep
	}
	if a.Inherit.Weekly && rec.Keep > 0 {
		a.Retention.Weekly = rec.Weekly
	}
	if a.Retention.Keep < rec.Keep || a.Retention.Weekly < rec.Weekly {
		a.shortenedAt = time.Now()
	}
	// A run by hand inherits a continuous agent's schedule of 0, and so does not delay its alarm.
	a.schedule = a.Every
	if a.once() && a.Inherit.Every && recorded {
		a.schedule = rec.Every
	}
	rec.MaxLag = a.maxLag()
	rec.Keep, rec.Weekly, rec.Every = a.Retention.Keep, a.Retention.Weekly, a.schedule
	return nil
}

// noteRetention stores the retention in the target, unless it is there or was never chosen.
func (a *agent) noteRetention(ctx context.Context) error {
	old, err := a.Backup.Retention(ctx)
	note := format.Retention{
		Sequence: old.Sequence, Keep: a.Retention.Keep, Weekly: a.Retention.Weekly,
	}
	chosen := old.Keep > 0 || !a.Inherit.Keep || !a.Inherit.Weekly || a.Retention != a.defaults
	if err != nil || note == old || !chosen {
		return err
	}
	note.Sequence++
	if err = a.Backup.WriteNote(ctx, note); err == nil && old.Keep > 0 {
		_ = a.Backup.Target().Delete(ctx, old.String()) // if it stays, it is ignored
	}
	return err
}

// maxLag returns the age of the checkpoint at which the cluster's health check must fail. With
// scheduled runs, that is when one is overdue by a quarter of their interval, or by an hour.
func (a *agent) maxLag() time.Duration {
	if a.schedule == 0 {
		return 0
	}
	return a.schedule + min(max(a.schedule/4, record.DefaultMaxLag), time.Hour)
}
