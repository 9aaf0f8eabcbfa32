package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/ops/record"
)

const (
	// flushTimeout limits each of the three flushes of a graceful stop.
	flushTimeout   = 10 * time.Second
	releaseTimeout = 4 * time.Second
	// maxBaseFailure is how long base backups may fail before the cluster's health check does. The
	// lag does not reveal it, because the log continues.
	maxBaseFailure = time.Hour
)

// tenure is the time during which an agent owns the record and extends one timeline. It runs five
// goroutines: renew, writeLog, followClock, followMode and maintain.
type tenure struct {
	*agent
	timeline  format.Timeline
	wakeLog   signal.Signal
	wakeRenew signal.Signal

	pruning     sync.Mutex // only tried, never waited for
	reclaimedAt time.Time  // guarded by pruning
	loadNotes   loadNotes

	mu         sync.Mutex
	changed    chan struct{} // closed and replaced by every update
	stored     record.Backup // as last written
	checkpoint hlc.Timestamp // the end of the log in the target
	resolved   hlc.Timestamp // all changes up to it have arrived; 0 until it is recent
	wanted     hlc.Timestamp // the log should reach this timestamp without the usual delay

	restoring bool // a full restore is unfinished

	// Every log file that ends after soleAfter must be among the uploads, which holds their ends.
	soleAfter hlc.Timestamp
	uploads   map[hlc.Timestamp]bool
	rival     string // a problem that checkWriters found

	base, verified hlc.Timestamp
	logBytes       int64 // stored size of the log since base

	logError, baseError, pruneError string    // failures that are being retried
	baseFailingSince                time.Time // with baseError
	problem                         string    // see record.Backup.Problem
	unsigned                        string    // the problem of a promotion with an invalid MAC
}

func newTenure(
	a *agent, timeline format.Timeline, rec record.Backup, soleAfter hlc.Timestamp,
) *tenure {
	return &tenure{
		agent: a, timeline: timeline, wakeLog: signal.New(), wakeRenew: signal.New(),
		changed: make(chan struct{}), stored: rec, checkpoint: rec.Checkpoint,
		base: rec.Base, verified: rec.Verified, problem: rec.Problem,
		soleAfter: soleAfter, uploads: map[hlc.Timestamp]bool{},
	}
}

// run returns when ctx ends, the record is lost, the timeline breaks, or a single run is complete.
func (t *tenure) run(ctx context.Context) error {
	// The log and the renewals outlive ctx, because the final flush needs them.
	work, fail := context.WithCancelCause(context.WithoutCancel(ctx))
	maintenance, finish := context.WithCancelCause(ctx)
	defer finish(nil)
	context.AfterFunc(work, func() { finish(context.Cause(work)) })
	var running sync.WaitGroup
	running.Go(func() { fail(t.writeLog(work)) })
	running.Go(func() {
		if err := t.renew(work); errors.Is(err, ErrStopped) {
			finish(err)
		} else {
			fail(err)
		}
	})
	running.Go(func() { t.followClock(work) })
	if t.modes != nil {
		checked := make(chan struct{})
		running.Go(func() { fail(t.followMode(work, checked)) })
		select { // a single run must not end before that
		case <-checked:
		case <-maintenance.Done():
		}
	}
	err := t.maintain(maintenance)
	if ctx.Err() != nil && !t.once() && errors.Is(err, context.Cause(ctx)) {
		t.Logger.Info("stopping: extending the log to the present")
		err = t.flushPresent(work)
	} else if errors.Is(err, ErrStopped) {
		err = cmp.Or(t.flushPresent(work), err)
	}
	fail(nil)
	running.Wait()
	if err == nil && t.once() { // followClock may not have succeeded yet
		err = t.noteClock(ctx)
	}
	if problem := cmp.Or(t.unsigned, t.problem, t.rival); err == nil && problem != "" {
		err = fmt.Errorf("the backup needs attention: %s", problem)
	}
	if errors.Is(err, errTargetLost) && ctx.Err() == nil {
		t.release(ctx, err) // publishes the problem
	}
	_, broken := errors.AsType[*brokenError](err)
	if ctx.Err() == nil && (broken || errors.Is(err, errConflict)) {
		return err
	}
	t.release(context.WithoutCancel(ctx), err)
	if broken || errors.Is(err, errConflict) {
		return fmt.Errorf("the log is incomplete: %v", err) // not wrapped, so that Run returns
	}
	return err
}

// update changes the shared state, and wakes the goroutines in await.
func (t *tenure) update(change func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	change()
	close(t.changed)
	t.changed = make(chan struct{})
}

// await waits until a condition on the shared state holds.
func (t *tenure) await(ctx context.Context, holds func() bool) error {
	for {
		t.mu.Lock()
		done, changed := holds(), t.changed
		t.mu.Unlock()
		if done {
			return nil
		}
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// read returns a field of the shared state.
func read[T any](t *tenure, field *T) T {
	t.mu.Lock()
	defer t.mu.Unlock()
	return *field
}

// reporter returns a function for agent.retry that keeps an operation's failure in a field.
func (t *tenure) reporter(field *string) func(error) {
	return func(err error) {
		t.mu.Lock()
		defer t.mu.Unlock()
		if *field = ""; err != nil {
			*field = err.Error()
		}
	}
}

// reportBase is the reporter for base backups.
func (t *tenure) reportBase(err error) {
	t.update(func() {
		if t.baseError == "" {
			t.baseFailingSince = time.Now()
		}
	})
	t.reporter(&t.baseError)(err)
}

// awaitLease waits until the record has been written recently enough for a log file to end at ts.
func (t *tenure) awaitLease(ctx context.Context, ts hlc.Timestamp) error {
	return t.await(ctx, func() bool { return ts <= leaseOf(t.stored) })
}

// flush waits until the log has reached ts.
func (t *tenure) flush(ctx context.Context, ts hlc.Timestamp) error {
	t.update(func() { t.wanted = max(t.wanted, ts) })
	t.wakeLog.Give()
	return t.await(ctx, func() bool { return t.checkpoint >= ts })
}

// flushPresent extends the log over every write that has been acknowledged.
//
// One node's clock may be behind another's writes, and asking every range for its time would take
// too long. The first round therefore only makes the watch hear from every leader. The second
// round's timestamp is above their clocks.
func (t *tenure) flushPresent(ctx context.Context) error {
	step := func(target func(context.Context) (hlc.Timestamp, error)) error {
		ctx := ctx
		if !t.once() { // a single run may have much to catch up, and ends by giveUpAfter
			var cancel context.CancelFunc
			ctx, cancel = context.WithTimeoutCause(ctx, flushTimeout,
				fmt.Errorf("no progress within %v", flushTimeout))
			defer cancel()
		}
		ts, err := target(ctx)
		if err != nil {
			return err
		}
		return t.flush(ctx, ts)
	}
	// First store what has arrived, which works even if the cluster is down.
	err := step(func(context.Context) (hlc.Timestamp, error) { return read(t, &t.resolved), nil })
	for round := 0; round < 2 && err == nil; round++ {
		err = step(t.clusterNow)
	}
	if errors.Is(err, ErrPaused) {
		return err
	}
	if err != nil {
		return fmt.Errorf("the log ends at %s, and later writes are not backed up yet: %s",
			timeOf(read(t, &t.checkpoint)).Format(time.DateTime),
			cmp.Or(read(t, &t.logError), err.Error()))
	}
	return nil
}

// progress returns the record to write next. Its checkpoint is one that the target has confirmed.
func (t *tenure) progress() record.Backup {
	t.mu.Lock()
	defer t.mu.Unlock()
	rec := t.stored
	rec.Checkpoint, rec.Base, rec.Verified = t.checkpoint, t.base, t.verified
	rec.Error = cmp.Or(t.logError, t.baseError, t.pruneError)
	rec.Problem = cmp.Or(t.unsigned, t.problem, t.rival)
	if t.baseError != "" && time.Since(t.baseFailingSince) > maxBaseFailure {
		rec.Problem = cmp.Or(rec.Problem, t.baseError)
	}
	return rec
}

// renew writes the record periodically. It returns only with an error.
func (t *tenure) renew(ctx context.Context) error {
	for {
		select {
		case <-time.After(min(record.RenewEvery, t.Takeover/3)):
		case <-t.wakeRenew:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		err := t.retry(ctx, "renew the backup record", shortPause, nil, func() error {
			rec, err := t.writeRecord(ctx, t.progress())
			if err == nil {
				t.update(func() { t.stored = rec })
			}
			return err
		})
		if err != nil {
			return err
		}
	}
}

// release records the final progress and gives up the record, so that the next agent starts at
// once. If that fails, the next agent waits for Config.Takeover instead.
func (t *tenure) release(ctx context.Context, failure error) {
	ctx, cancel := context.WithTimeout(ctx, releaseTimeout)
	defer cancel()
	// A renewal that was cut short may have changed the revision.
	current, err := t.records.Backup(ctx, t.stored.Name)
	if err == nil && current.Owner == t.owner && current.Checkpoint >= t.stored.Checkpoint {
		rec := t.progress()
		rec.Revision, rec.Owner = current.Revision, ""
		if failure != nil {
			rec.Error = failure.Error()
		}
		// A run that failed needs the history to continue its base backup.
		if t.schedule > MaxHeldInterval && failure == nil {
			rec.Hold = record.NoHold // a day of garbage would cost more than a new base backup
		}
		_, err = t.writeRecord(ctx, rec)
	}
	if err != nil && !errors.Is(failure, ErrStopped) {
		t.Logger.Warn("cannot release the backup record, so a spare agent takes over only after its timeout", "error", err)
	}
}
