package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/placement/meta"
)

// If the backup holds moments that the cluster does not know of, there are two histories. Either
// the cluster was rolled back, or it or the other writer is a clone from disk snapshots. An agent
// cannot tell which, so it stores no data until an administrator decides.

var errRefused = fmt.Errorf("%w: the backup holds writes that this cluster may lack, so the cluster was rolled back, or it or another writer is a copy; give a copy its own location with flotilla backup init, or make this cluster's data the latest state with flotilla backup run --once --new-timeline", history.ErrForked)

// forked returns the error for a backup that has another history after a record's checkpoint.
func forked(rec record.Backup, evidence string) *brokenError {
	return &brokenError{reason: evidence, agreed: rec.Checkpoint}
}

// withoutRecord returns why a cluster without a record needs a new timeline. The history may still
// be there, but nothing shows that it is the same one.
func (a *agent) withoutRecord(ctx context.Context, newest format.Timeline) error {
	forks, err := a.Backup.Forks(ctx)
	if err != nil {
		return err
	}
	broken := &brokenError{reason: "the cluster has no record of this backup, as after flotilla backup stop"}
	// A cluster that began the timeline has written its records since then, if only to remove this
	// one. A copy from before the first run has not.
	row, err := bulk.Export(ctx, a.ranges, bulk.ExportOptions{
		Start: []byte(meta.BackupsKey), End: []byte(meta.BackupsKey + "\x00"), KeysOnly: true,
		OneRange: true, Timeout: requestTimeout,
	}).Next()
	if err != nil && err != io.EOF {
		return err
	}
	if began := hlc.Timestamp(newest); row.Timestamp < began {
		broken.reason, broken.agreed = "the cluster has never had a record of this backup", began
	}
	for _, f := range forks {
		if f.Timeline == newest { // removing its record must not get a clone admitted
			broken.agreed = f.Agreed
		}
	}
	return broken
}

// admitFork returns nil if a new timeline may begin. For a second history, that takes
// Config.NewTimeline or a recovery after the end of the log, in which an administrator has declared
// the first one lost.
func (a *agent) admitFork(
	ctx context.Context, rec record.Backup, broken *brokenError, newest format.Timeline,
	recovery record.Recovery,
) error {
	if broken.agreed == 0 {
		return nil
	}
	logs, err := a.Backup.Logs(ctx, newest, broken.agreed)
	if err != nil {
		return err
	}
	fork := format.Fork{Timeline: newest, Agreed: broken.agreed}
	if fork.End = max(broken.agreed, hlc.Timestamp(newest)); len(logs) > 0 {
		fork.End = logs[len(logs)-1].To
	}
	now, err := a.clusterNow(ctx)
	switch {
	case err != nil:
		return err
	case a.NewTimeline && now <= fork.End: // the timelines would overlap
		return fmt.Errorf("the cluster's clock is behind the backup, which ends at %s: correct the clocks, or use a new location", timeOf(fork.End).Format(time.DateTime))
	case a.NewTimeline, recovery.Started > fork.End && rec.Timeline != record.NoTimeline:
		return nil
	case rec.Revision != 0 && rec.Lag < cmp.Or(rec.Hold, record.MaxHold) && fork.End < now:
		// flotilla ranges recover stores no plan, but discards history that the record holds.
		system := sections()[0]
		_, err := bulk.Export(ctx, a.ranges, bulk.ExportOptions{
			Start: system.Start, End: system.End, Versions: true, After: fork.End, At: now,
			KeysOnly: true, PageBytes: 1, Timeout: requestTimeout,
		}).Next()
		if errors.Is(err, client.ErrTooOld) {
			return nil
		} else if err != nil && err != io.EOF {
			return err
		}
	}
	return a.refuse(ctx, rec, fork)
}

// refuse reports a fork to the cluster's health check and to the backup's readers. The record comes
// first, because its compare-and-swap proves that the evidence is not the work of a running owner.
// That write erases the evidence, so it also gives up the timeline.
func (a *agent) refuse(ctx context.Context, rec record.Backup, fork format.Fork) (err error) {
	if rec.Timeline != record.NoTimeline {
		rec.Timeline, rec.Checkpoint, rec.Base, rec.Verified = record.NoTimeline, fork.Agreed, 0, 0
		rec.Owner, rec.Error, rec.Target = "", "", a.Backup.Target().String()
		rec.Hold = record.NoHold
		rec.Problem = "it holds another history of this cluster, as after a rollback or a copy of the disks, so nothing is being backed up"
		if rec, err = a.writeRecord(ctx, rec); err != nil {
			return err
		}
		a.last, a.broken = rec, nil
	}
	forks, err := a.Backup.Forks(ctx)
	same := func(f format.Fork) bool { return f.Agreed == fork.Agreed }
	if err == nil && !slices.ContainsFunc(forks, same) {
		err = a.Backup.WriteNote(ctx, fork)
	}
	a.forkNoted = err == nil
	return errors.Join(errRefused, err)
}

// checkWriters looks for a clone that had no evidence of a fork when it started. One that writes
// its own timeline is only reported, so that this history stays complete. One that writes to this
// timeline makes it useless.
func (t *tenure) checkWriters(ctx context.Context) error {
	rival, err := history.Rival(ctx, t.Backup, t.timeline)
	if err != nil {
		return err
	}
	logs, err := t.Backup.Logs(ctx, t.timeline, t.soleAfter)
	if err != nil {
		return err
	}
	t.update(func() {
		logs = slices.DeleteFunc(logs, func(f format.Object) bool { return t.uploads[f.To] })
	})
	problem := ""
	if rival != 0 || len(logs) > 0 {
		if _, err := t.checkOwner(ctx); err != nil { // a successor may write anything
			return err
		}
		if len(logs) > 0 {
			return &brokenError{
				reason: "another cluster writes to this timeline", agreed: logs[0].From,
			}
		}
		problem = fmt.Sprintf("timeline %v holds another history of this cluster, whose own is %v: stop the agents of both clusters, and run flotilla backup run --once --new-timeline on the original", rival, t.timeline)
	}
	t.update(func() {
		t.rival = problem
		// The margin is for files whose upload is in progress.
		t.soleAfter = max(t.soleAfter, hlc.New(t.checkpoint.Wall()-maxLead.Milliseconds(), 0))
		maps.DeleteFunc(t.uploads, func(to hlc.Timestamp, _ bool) bool { return to <= t.soleAfter })
	})
	return nil
}
