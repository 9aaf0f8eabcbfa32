package multiraft

import (
	"context"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"fmt"
	"log/slog"

	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/internal/signal"
)

// Run starts the Raft workers, their sync goroutines, the ticker and the background pool, and
// blocks until ctx ends and all of them have stopped. It then waits for in-flight syncs and fails
// everything in the inboxes with ErrStopped, after which the store may be closed. It returns nil
// unless the store failed.
func (h *Host) Run(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	for i := range h.workers {
		group.Go(func() error { return h.runWorker(ctx, i) })
		group.Go(func() error { return h.waitForSyncs(ctx, i) })
	}
	group.Go(func() error { return h.tickEvery(ctx, h.cfg.TickInterval) })
	for range installGoroutines {
		group.Go(func() error { return h.jobs.run(ctx) })
	}
	for range fetchGoroutines {
		group.Go(func() error { return h.fetches.run(ctx) })
	}
	err := group.Wait()
	h.drain()
	return err
}

// runWorker is a Raft worker's main loop.
func (h *Host) runWorker(ctx context.Context, worker int) error {
	notify := h.workers[worker].inbox.notify
	for ctx.Err() == nil {
		if err := h.failure.Load(); err != nil {
			return *err
		}
		if h.Poll(worker) {
			continue
		}
		select {
		case <-notify:
		case <-ctx.Done():
		}
	}
	return nil
}

// waitForSyncs completes a worker's syncs in order.
func (h *Host) waitForSyncs(ctx context.Context, worker int) error {
	notify := h.workers[worker].inbox.syncNotify
	for ctx.Err() == nil {
		if h.CompleteSync(worker) {
			continue
		}
		select {
		case <-notify:
		case <-ctx.Done():
		}
	}
	return nil
}

// tickEvery is the only use of real time in this package. While all groups are quiescent there are
// no ticks, and logical time does not advance.
func (h *Host) tickEvery(ctx context.Context, interval time.Duration) error {
	timer := time.NewTimer(interval)
	defer timer.Stop()
	for {
		select {
		case <-timer.C:
		case <-ctx.Done():
			return nil
		}
		if h.quiescent() {
			select {
			case <-h.ticksNeeded:
			case <-ctx.Done():
				return nil
			}
		} else {
			h.Tick()
		}
		timer.Reset(interval)
	}
}

// quiescent reports whether no worker needs ticks. A worker signals ticksNeeded after setting
// needsTicks, so no wakeup is lost.
func (h *Host) quiescent() bool {
	for _, s := range h.workers {
		if s.needsTicks.Load() {
			return false
		}
	}
	return true
}

// drain finishes the remaining work after the goroutines have stopped: it runs jobs (an accepted
// snapshot is installed or discarded), completes syncs, runs tasks (their proposals fail), and
// fails reads.
func (h *Host) drain() {
	h.groupsMu.Lock()
	h.stopped.Store(true)
	h.groupsMu.Unlock()
	for i, s := range h.workers {
		h.Poll(i) // may start a last install or sync
		h.jobs.runAll()
		for h.CompleteSync(i) {
		}
		h.Poll(i)
		for h.CompleteSync(i) {
		}
		s.stop()
	}
}

// jobQueue hands jobs to a background pool. It is bounded by maxInstalls, which is checked before a
// snapshot is stepped, or by catchUpWindow.
type jobQueue struct {
	notify signal.Signal
	mu     sync.Mutex
	jobs   []func()
}

func (q *jobQueue) push(job func()) {
	q.mu.Lock()
	q.jobs = append(q.jobs, job)
	q.mu.Unlock()
	q.notify.Give()
}

func (q *jobQueue) pop() func() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.jobs) == 0 {
		return nil
	}
	job := q.jobs[0]
	q.jobs = q.jobs[1:]
	return job
}

func (q *jobQueue) runAll() {
	for job := q.pop(); job != nil; job = q.pop() {
		job()
	}
}

func (q *jobQueue) run(ctx context.Context) error {
	for {
		q.runAll()
		select {
		case <-q.notify:
		case <-ctx.Done():
			return nil
		}
	}
}

// raftLogger is a worker's Raft logger. It drops Debug and Info messages, which Raft emits for
// every election and rejected append, before formatting them, and rate-limits warnings. Fatal and
// Panic mean that Raft cannot continue safely, and stop the node.
type raftLogger struct {
	logger *slog.Logger
	budget int // warnings left in this tick
}

func (*raftLogger) Debug(...any)          {}
func (*raftLogger) Debugf(string, ...any) {}
func (*raftLogger) Info(...any)           {}
func (*raftLogger) Infof(string, ...any)  {}

func (l *raftLogger) Warning(v ...any)            { l.warn(fmt.Sprint(v...)) }
func (l *raftLogger) Warningf(f string, v ...any) { l.warn(fmt.Sprintf(f, v...)) }

func (l *raftLogger) warn(text string) {
	if l.budget--; l.budget >= 0 {
		l.logger.Warn("raft warning", "op", "raft", "message", text)
	}
}

func (l *raftLogger) Error(v ...any) {
	l.logger.Error("raft error", "op", "raft", "message", fmt.Sprint(v...))
}

func (l *raftLogger) Errorf(f string, v ...any) { l.Error(fmt.Sprintf(f, v...)) }

func (l *raftLogger) Fatal(v ...any)            { l.stop(fmt.Sprint(v...)) }
func (l *raftLogger) Fatalf(f string, v ...any) { l.stop(fmt.Sprintf(f, v...)) }
func (l *raftLogger) Panic(v ...any)            { l.stop(fmt.Sprint(v...)) }
func (l *raftLogger) Panicf(f string, v ...any) { l.stop(fmt.Sprintf(f, v...)) }

func (*raftLogger) stop(text string) { invariant.Failf("raft: %s", text) }
