package recipes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"runtime/debug"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
)

const (
	// extensionsPerTimeout is how often a running job's claim is extended within its timeout.
	extensionsPerTimeout = 3
	// stopTimeout is how long a worker that is stopping waits for each of its transactions. To
	// abandon one would hide its jobs until their claims expire.
	stopTimeout = 5 * time.Second
	// claimRetryDelay is the pause after a claim has failed.
	claimRetryDelay = time.Second

	minBackoff, maxBackoff = time.Second, time.Hour
)

// WorkOptions configure [Queue.Work]. The zero value has the defaults.
type WorkOptions struct {
	// Concurrency is the number of jobs that run at once. The default is 1.
	Concurrency int
	// Timeout is how long the job of a dead worker stays hidden. A job may run for longer, because
	// Work extends its claim. The default is [DefaultClaimTimeout].
	Timeout time.Duration
	// MaxAttempts is as in [ClaimOptions].
	MaxAttempts int
	// Backoff returns the delay after a failed attempt, the first of which is 1. The default is one
	// second, doubled for each further attempt up to an hour, with jitter.
	Backoff func(attempt int) time.Duration
	// Grace is how long running jobs may continue after Work's context has ended.
	Grace time.Duration
	// OnError receives the errors of handlers, and those after which Work continues. job is nil if
	// a claim has failed. Calls may be concurrent. The default logs to slog.Default.
	OnError func(job *Job, err error)
}

// Work claims jobs and calls handle for each, until ctx ends. It extends a job's claim while its
// handler runs. Unless the handler has ended the claim itself, as with [Job.FinishIn], Work then
// finishes the job if the handler returns nil, and fails it after an error or a panic.
//
// A handler's context ends with the cause [ErrClaimLost] if the claim is lost, or could not be
// extended in time. It also ends when Work stops, after the grace period. If the handler then
// returns an error, the job is released at once, and the attempt does not count. Work does not
// limit how long a job runs: a handler that may hang needs its own deadline.
//
// Work returns after all handlers have. It outlasts outages of the cluster, and returns nil when
// ctx ends. It returns an error only if a claim fails for good, as with [client.ErrDenied].
func (q *Queue) Work(
	ctx context.Context, o WorkOptions, handle func(ctx context.Context, job *Job) error,
) error {
	terms, err := ClaimOptions{o.Timeout, o.MaxAttempts}.withDefaults()
	if err != nil {
		return err
	}
	if o.Concurrency < 0 || o.Grace < 0 || handle == nil {
		return invalid("work", "Concurrency and Grace must not be negative, and the handler must not be nil")
	}
	o.Timeout, o.Concurrency = terms.Timeout, cmp.Or(o.Concurrency, 1)
	if o.Backoff == nil {
		o.Backoff = defaultBackoff
	}
	if o.OnError == nil {
		o.OnError = q.logError
	}
	ctx, stop := context.WithCancel(ctx)
	handling, cancel := outlast(ctx, o.Grace)
	defer cancel()
	w := &worker{WorkOptions: o, queue: q, handle: handle}
	w.slots = make(chan struct{}, o.Concurrency)
	defer w.running.Wait()
	defer stop()
	return w.dispatch(ctx, handling, terms)
}

func defaultBackoff(attempt int) time.Duration {
	const maxShift = 16 // enough to reach maxBackoff
	d := min(minBackoff<<min(attempt-1, maxShift), maxBackoff)
	return d - randomBelow(d/4)
}

func (q *Queue) logError(job *Job, err error) {
	log := slog.With("queue", string(q.prefix), "error", err)
	if job == nil {
		log.Warn("cannot claim jobs")
	} else {
		log.Warn("job failed", "job", job.ID, "attempt", job.Attempt)
	}
}

// outlast returns a context that ends d after ctx does, or d from now if ctx has ended.
func outlast(ctx context.Context, d time.Duration) (context.Context, context.CancelFunc) {
	longer, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(ctx, func() {
		sleep(longer, d)
		cancel()
	})
	return longer, func() { stop(); cancel() }
}

// sleep waits for d, or until ctx ends.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-time.After(d): //lint:allow clock the pauses of a worker
	case <-ctx.Done():
	}
}

// worker is one call of Work.
type worker struct {
	WorkOptions
	queue   *Queue
	handle  func(context.Context, *Job) error
	slots   chan struct{} // has an element for each running job
	running sync.WaitGroup
}

// dispatch claims jobs for all free slots in one transaction, and starts them, until ctx ends.
// Their handlers' contexts derive from handling.
func (w *worker) dispatch(ctx, handling context.Context, terms ClaimOptions) error {
	txnCtx, cancel := outlast(ctx, stopTimeout)
	defer cancel()
	for ctx.Err() == nil {
		select {
		case w.slots <- struct{}{}: // only this goroutine fills slots, so one stays free
			<-w.slots
		case <-ctx.Done():
			return nil
		}
		free := min(cap(w.slots)-len(w.slots), maxClaims)
		jobs, err := w.queue.awaitClaim(ctx, txnCtx, free, terms)
		for _, job := range jobs {
			w.slots <- struct{}{}
			w.running.Go(func() {
				defer func() { <-w.slots }()
				w.run(ctx, handling, job)
			})
		}
		if err == nil || ctx.Err() != nil {
			continue
		}
		if !isTemporary(err) {
			return err
		}
		w.OnError(nil, err)
		sleep(ctx, claimRetryDelay)
	}
	return nil
}

func isTemporary(err error) bool {
	return (errors.Is(err, client.ErrUnavailable) || errors.Is(err, client.ErrUnknownOutcome)) &&
		!errors.Is(err, client.ErrClosed) && !errors.Is(err, client.ErrClusterReplaced)
}

// run runs a job, and records the outcome.
func (w *worker) run(ctx, handling context.Context, job *Job) {
	err, interrupted := ctx.Err(), true // a job that was claimed after the stop is not started
	if err == nil {
		err = w.call(handling, job)
		interrupted = err != nil && handling.Err() != nil
	}
	if err != nil && !interrupted {
		w.OnError(job, err)
	}
	if job.hasEnded() {
		return
	}
	ctx, cancel := outlast(ctx, stopTimeout)
	defer cancel()
	var failed error
	switch {
	case interrupted:
		failed = job.Release(ctx, 0)
	case err != nil:
		failed = job.Fail(ctx, err, w.Backoff(job.Attempt))
	default:
		failed = job.Finish(ctx)
	}
	if failed != nil && (err == nil || !errors.Is(failed, ErrClaimLost)) {
		w.OnError(job, failed)
	}
}

// call calls the handler, and extends the claim until it returns.
func (w *worker) call(ctx context.Context, job *Job) (err error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	extending, stop := context.WithCancel(context.WithoutCancel(ctx))
	var extender sync.WaitGroup
	defer extender.Wait()
	defer stop()
	extender.Go(func() { w.keepClaim(extending, job, cancel) })
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("panic: %v\n%s", p, debug.Stack())
		}
	}()
	err = w.handle(ctx, job)
	if errors.Is(err, context.Canceled) && errors.Is(context.Cause(ctx), ErrClaimLost) {
		return context.Cause(ctx)
	}
	return err
}

// keepClaim extends a claim until ctx ends. It calls lost if another worker may have the job.
func (w *worker) keepClaim(ctx context.Context, job *Job, lost func(error)) {
	interval := w.Timeout / extensionsPerTimeout
	for tried, extended := job.began, job.began; ; {
		if sleep(ctx, interval-localTime().Sub(tried)); ctx.Err() != nil {
			return
		}
		tried = localTime()
		// A claim that took long to commit may have expired, but still gets a chance.
		limited, cancel := context.WithTimeout(ctx, max(w.Timeout-tried.Sub(extended), interval))
		err := job.Extend(limited, w.Timeout)
		cancel()
		switch {
		case err == nil:
			extended = tried
		case ctx.Err() != nil:
			return
		case errors.Is(err, ErrClaimLost):
			// The handler may have ended the claim, and be waiting for the response to its commit.
			if !job.ending.Load() {
				lost(err)
			}
			return
		case localTime().Sub(extended) >= w.Timeout:
			lost(fmt.Errorf("%w: it could not be extended in time: %v", ErrClaimLost, err))
		}
	}
}
