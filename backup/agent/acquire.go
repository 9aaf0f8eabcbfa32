package agent

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/record"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/bulk"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

const (
	// standbyPoll is how often a standby reads the record.
	standbyPoll = time.Second
	// maxLead is how far the log may be ahead of the last write of the record. Agents never exceed
	// it (tenure.awaitLease), so a log that does shows that the cluster has lost writes. It must
	// cover the renewal interval, a failover of the placement driver, and the clock offset.
	maxLead = 30 * time.Second
)

var errTargetLost = errors.New("the target has lost " + format.ConfigName)

// acquire waits until the record is free, decides where the backup continues, and claims the
// record. The decision must come first, because the claim overwrites the evidence of a rollback.
func (a *agent) acquire(ctx context.Context) (t *tenure, err error) {
	var standby standby
	for t == nil {
		err := a.retry(ctx, "start the backup", shortPause, nil, func() error {
			rec, err := a.readRecord(ctx)
			if err != nil {
				return err
			}
			if free, err := standby.free(a, rec); !free {
				return err
			}
			t, err = a.claim(ctx, rec)
			return err
		})
		if t == nil && (err == nil || errors.Is(err, errConflict)) {
			err = sleep(ctx, standbyPoll)
		}
		if err != nil {
			return nil, err
		}
	}
	return t, nil
}

// readRecord returns the record, with revision 0 if the backup has none yet.
func (a *agent) readRecord(ctx context.Context) (record.Backup, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	rec, err := a.records.Backup(ctx, a.Backup.ID())
	switch {
	case errors.Is(err, client.ErrNotFound) && a.last.Revision != 0:
		return rec, ErrStopped
	case errors.Is(err, client.ErrNotFound):
		return record.Backup{Header: record.Header{Name: a.Backup.ID()}}, nil
	case err != nil:
		return rec, err
	}
	if rec.Timeline != a.last.Timeline {
		a.broken = nil // another agent has started a new timeline
	} else if rec.Checkpoint < a.last.Checkpoint {
		a.broken = &brokenError{reason: "the cluster was rolled back: its record has an older checkpoint than before"}
	}
	a.last = rec
	return rec, nil
}

// writeRecord stores a record, and translates the outcomes that end a tenure.
func (a *agent) writeRecord(ctx context.Context, rec record.Backup) (record.Backup, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	rec, err := a.records.PutBackup(ctx, rec)
	switch {
	case errors.Is(err, client.ErrConflict):
		err = errConflict
	case errors.Is(err, client.ErrNotFound):
		err = ErrStopped
	}
	return rec, err
}

// standby observes a record that another agent owns.
type standby struct {
	owner    string
	revision uint64
	since    time.Time // when the revision was first seen
}

// free reports whether the agent may claim the record. A wrong guess costs only duplicate work: two
// agents write overlapping log files with the same versions, until one fails to renew.
func (s *standby) free(a *agent, rec record.Backup) (bool, error) {
	if rec.Owner == "" || rec.Owner == a.owner {
		return true, nil
	}
	if rec.Revision != s.revision {
		if a.once() && s.revision != 0 {
			return false, fmt.Errorf("%w (%s), so this run is not needed: stop that agent, or the scheduled runs", ErrBusy, rec.Owner)
		}
		s.revision, s.since = rec.Revision, time.Now()
	}
	// Silence alone would not do, because the cluster's wall clock may step back.
	silence := max(rec.Silence, time.Since(s.since))
	if silence >= a.Takeover || !a.served && exited(rec.Owner, a.owner) {
		a.Logger.Info("taking over", "from", rec.Owner, "silent_for", silence.Round(time.Second))
		return true, nil
	}
	if rec.Owner != s.owner {
		s.owner = rec.Owner
		a.Logger.Info("standing by: another agent owns this backup", "owner", rec.Owner)
	}
	return false, nil
}

// exited reports whether an owner (record.NewOwner) was a process on this machine that has exited,
// so that a restarted agent need not wait. Containers that share a host name can make it wrong, so
// an agent relies on it only once.
func exited(owner, self string) bool {
	theirs, ours := strings.Split(owner, ":"), strings.Split(self, ":")
	if len(theirs) != 3 || len(ours) != 3 || theirs[0] != ours[0] {
		return false
	}
	pid, err := strconv.Atoi(theirs[1])
	if err != nil || pid <= 0 {
		return false
	}
	process, err := os.FindProcess(pid)
	if err != nil {
		return false
	}
	defer process.Release() //nolint:errcheck // only frees a handle
	return theirs[1] == ours[1] || errors.Is(process.Signal(syscall.Signal(0)), os.ErrProcessDone)
}

// claim makes this agent the record's owner, in the recorded timeline if it can continue.
func (a *agent) claim(ctx context.Context, rec record.Backup) (*tenure, error) {
	if err := a.checkTarget(ctx); err != nil {
		return nil, err
	}
	timelines, err := a.Backup.Timelines(ctx)
	if err != nil {
		return nil, err
	}
	var newest format.Timeline
	if len(timelines) > 0 {
		newest = timelines[len(timelines)-1]
	}
	timeline, _ := parseTimeline(rec.Timeline)
	rec.Checkpoint, err = a.resume(ctx, rec, timeline, newest)
	broken, isBroken := errors.AsType[*brokenError](err)
	if isBroken {
		if rec.Checkpoint, err = a.clusterNow(ctx); err != nil {
			return nil, err
		}
		timeline = max(format.Timeline(rec.Checkpoint), newest+1, timeline+1)
		rec.Timeline, rec.Base, rec.Verified = timeline.String(), 0, 0
		if broken.unsound {
			rec.Problem = broken.reason + "; a new timeline is replacing it"
		}
	} else if err != nil {
		return nil, err
	}
	rec.Owner, rec.Target, rec.Error = a.owner, a.Backup.Target().String(), ""
	a.inherit(rec)
	rec.Keep, rec.Weekly, rec.Every = a.Retention.Keep, a.Retention.Weekly, a.schedule
	rec.MaxLag, rec.Hold = a.maxLag(), 0
	if rec, err = a.writeRecord(ctx, rec); err != nil {
		return nil, err
	}
	a.last, a.served, a.broken = rec, true, nil
	attrs := []any{
		"target", rec.Target, "timeline", timeline, "checkpoint", timeOf(rec.Checkpoint),
		"keep", rec.Keep, "keep_weekly", rec.Weekly,
	}
	switch {
	case !isBroken:
		a.Logger.Info("continuing the backup", attrs...)
	case newest == 0:
		a.Logger.Info("starting the backup", attrs...)
	default:
		a.Logger.Warn("starting a new timeline; moments between the end of the old log and the next base backup will not be restorable",
			append(attrs, "reason", broken.reason)...)
	}
	return newTenure(a, timeline, rec), nil
}

// inherit adopts the settings of the previous agent, where Config.Inherit allows it.
func (a *agent) inherit(rec record.Backup) {
	if a.schedule = a.Every; rec.Keep <= 0 { // there was none
		return
	}
	if a.Inherit.Keep {
		a.Retention.Keep = rec.Keep
	}
	if a.Inherit.Weekly {
		a.Retention.Weekly = rec.Weekly
	}
	if a.Inherit.Every && a.once() {
		a.schedule = rec.Every
	}
}

// resume returns the end of the recorded timeline's log, or a *brokenError.
func (a *agent) resume(
	ctx context.Context, rec record.Backup, timeline, newest format.Timeline,
) (hlc.Timestamp, error) {
	switch {
	case rec.Revision == 0 || timeline == 0:
		// The history may still be there, but nothing shows that it is the same history.
		return 0, &brokenError{reason: "the cluster has no record of this backup, as after flotilla backup stop"}
	case a.broken != nil:
		return 0, a.broken
	case newest > timeline:
		return 0, &brokenError{reason: "the cluster was rolled back: the target has a newer timeline than its record"}
	}
	logs, err := a.Backup.Logs(ctx, timeline, rec.Checkpoint-1)
	if err != nil {
		return 0, err
	}
	return logEnd(rec, timeline, logs)
}

// logEnd returns where the log ends, given the files that reach the recorded checkpoint, ordered by
// their end. The record trails the log, because it is written only every few seconds.
func logEnd(
	rec record.Backup, timeline format.Timeline, logs []format.Object,
) (hlc.Timestamp, error) {
	end, present := rec.Checkpoint, rec.Checkpoint <= hlc.Timestamp(timeline)
	for _, f := range logs {
		if f.To > leaseOf(rec) {
			return 0, &brokenError{reason: "the cluster was rolled back: the log is newer than the last write of its record"}
		}
		present = present || f.From < rec.Checkpoint
		if f.From <= end {
			end = max(end, f.To)
		}
	}
	if !present {
		return 0, &brokenError{
			reason: "the target has lost the end of the log", unsound: true,
		}
	}
	return end, nil
}

// writtenAt returns the cluster's time when the record was last written. Timestamps stay ahead of
// the wall clock for a while if that is set back.
func writtenAt(rec record.Backup) hlc.Timestamp {
	return max(hlc.New(rec.Renewed.UnixMilli(), 0), rec.Checkpoint)
}

// leaseOf returns the highest timestamp at which a log file may end, until the record's next write.
func leaseOf(rec record.Backup) hlc.Timestamp {
	return hlc.New(writtenAt(rec).Wall()+maxLead.Milliseconds(), 0)
}

func parseTimeline(text string) (t format.Timeline, err error) {
	_, err = fmt.Sscanf(text, "%016x", (*uint64)(&t))
	return t, err
}

// checkTarget returns an error unless the target is reachable and still holds a backup. A directory
// whose file system is not mounted, for example, would accept writes that no restore finds.
func (a *agent) checkTarget(ctx context.Context) error {
	for e, err := range a.Backup.Target().List(ctx, format.ConfigName, "") {
		if err != nil || e.Name == format.ConfigName {
			return err
		}
	}
	return fmt.Errorf("%w: check that %v is mounted and was not emptied", errTargetLost, a.Backup.Target())
}

// clusterNow returns a current timestamp, at the cost of one request. It is above the clock stamps
// of all frames that the client has received, because the request carries the highest.
func (a *agent) clusterNow(ctx context.Context) (hlc.Timestamp, error) {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	system := sections()[0]
	return bulk.Now(ctx, a.ranges, system.Start, system.End)
}

// maxLag returns the age of the checkpoint at which the cluster's health check must fail. With
// scheduled runs, that is when one is overdue by a quarter of their interval, or by an hour.
func (a *agent) maxLag() time.Duration {
	if a.schedule == 0 {
		return 0
	}
	return a.schedule + min(max(a.schedule/4, record.DefaultMaxLag), time.Hour)
}
