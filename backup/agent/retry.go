package agent

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
)

const (
	firstPause = 100 * time.Millisecond
	// shortPause limits the backoff of cheap operations, on which the recovery point depends.
	// longPause limits that of operations which read much data before they can fail.
	shortPause = time.Second
	longPause  = 30 * time.Second
	// logEvery is the time between log lines about an operation that keeps failing.
	logEvery = time.Minute
	// giveUpAfter is how long a single run retries, so that runs from cron do not pile up.
	giveUpAfter = time.Minute
	// requestTimeout limits one request to the cluster, so that its failure gets reported.
	requestTimeout = 10 * time.Second
	// targetTimeout does the same for a few small requests to the target, which retries by itself.
	targetTimeout = 45 * time.Second
)

// errConflict ends a tenure whose record has another revision than expected.
var errConflict = errors.New("the backup record has changed")

// brokenError means that a timeline cannot continue, so the agent must start a new one.
type brokenError struct {
	reason string
	// unsound is set if the timeline may restore wrong data or none, as opposed to just ending.
	unsound bool
	// agreed, if not 0, is the moment after which the backup holds another history (fork.go).
	agreed hlc.Timestamp
}

func (e *brokenError) Error() string { return e.reason }

// gaveUpError is the failure of a single run that has stopped retrying.
type gaveUpError struct{ error }

func (e gaveUpError) Unwrap() error { return e.error }

// final reports whether an error calls for something other than a retry.
func (a *agent) final(err error) bool {
	_, broken := errors.AsType[*brokenError](err)
	_, gaveUp := errors.AsType[gaveUpError](err)
	if errors.Is(err, client.ErrDenied) && !a.once() {
		return false // an administrator can grant the permission, and the cluster keeps its history
	}
	return broken || gaveUp || ops.Final(err, errConflict, ErrStopped, ErrBusy, ErrPaused)
}

// retry calls try until it succeeds, its error is final or ctx ends. what completes "cannot".
// report, if not nil, receives each failure, and nil once try has succeeded.
func (a *agent) retry(
	ctx context.Context, what string, maxPause time.Duration, report func(error), try func() error,
) error {
	var since, logged time.Time
	for pause := firstPause; ; pause = min(2*pause, maxPause) {
		err := try()
		if err == nil {
			if !since.IsZero() {
				a.Logger.Info("recovered", "operation", what,
					"failed_for", time.Since(since).Round(time.Millisecond))
			}
			if report != nil {
				report(nil)
			}
			return nil
		}
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}
		if a.final(err) {
			return err
		}
		if since.IsZero() {
			since = time.Now()
		}
		failure := fmt.Errorf("cannot %s: %w", what, err)
		if report != nil {
			report(failure)
		}
		if a.once() && time.Since(since) >= giveUpAfter {
			return gaveUpError{failure}
		}
		if time.Since(logged) >= logEvery {
			logged = time.Now()
			a.Logger.Warn("cannot "+what+"; retrying", "error", err,
				"failing_for", time.Since(since).Round(time.Second))
		}
		if err := ctxtime.Sleep(ctx, pause); err != nil {
			return err
		}
	}
}
