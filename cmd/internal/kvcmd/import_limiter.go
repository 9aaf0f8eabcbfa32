package kvcmd

import (
	"context"
	"math"
	"sync"
	"time"
)

// maxImportBytes limits the total size of the keys and values that an import holds in memory. A
// larger record is admitted only when no other write is in flight.
const maxImportBytes = 64 << 20

// importLimiter applies backpressure to an import, and is the context for all its writes.
// Individual writes have no deadline, because their latency depends on how many others are in
// flight. Instead, all writes are cancelled when none has been acknowledged for the timeout.
type importLimiter struct {
	context.Context
	cancel   context.CancelCauseFunc
	timeout  time.Duration
	released chan struct{} // signals that a write has finished

	mu    sync.Mutex
	lines int
	bytes int
	since time.Time // time of the last acknowledgement, or of the first write after an idle period
	timer *time.Timer
}

func newImportLimiter(ctx context.Context, timeout time.Duration) *importLimiter {
	f := &importLimiter{timeout: timeout, released: make(chan struct{}, oneToken)}
	f.Context, f.cancel = context.WithCancelCause(ctx)
	// checkTimeout uses f.timer, so the timer must not fire before it is assigned.
	f.timer = time.AfterFunc(math.MaxInt64, f.checkTimeout)
	f.timer.Reset(timeout)
	return f
}

// oneToken is the capacity of released. One pending signal covers any number of finished writes.
const oneToken = 1

// Err returns the cause of the cancellation, so that callers can distinguish a timeout from an
// interrupt.
func (f *importLimiter) Err() error {
	if err := f.Context.Err(); err == nil {
		return nil
	}
	return context.Cause(f.Context)
}

// acquire waits until a record of the given size fits within the limit.
func (f *importLimiter) acquire(bytes int) error {
	for {
		f.mu.Lock()
		free := f.lines == 0 || f.bytes+bytes <= maxImportBytes
		if free {
			if f.lines == 0 {
				f.since = time.Now()
			}
			f.lines++
			f.bytes += bytes
		}
		f.mu.Unlock()
		if free {
			return f.Err()
		}
		select {
		case <-f.released:
		case <-f.Done():
			return f.Err()
		}
	}
}

// release frees the quota held by a record that was written or abandoned.
func (f *importLimiter) release(bytes int, written bool) {
	f.mu.Lock()
	f.lines--
	f.bytes -= bytes
	if written {
		f.since = time.Now()
	}
	f.mu.Unlock()
	select {
	case f.released <- struct{}{}:
	default:
	}
}

// checkTimeout cancels all writes if none has been acknowledged for the timeout.
func (f *importLimiter) checkTimeout() {
	f.mu.Lock()
	defer f.mu.Unlock()
	left := f.timeout
	if f.lines > 0 {
		left -= time.Since(f.since)
	}
	if left <= 0 {
		f.cancel(context.DeadlineExceeded)
		return
	}
	if f.Context.Err() == nil {
		f.timer.Reset(left)
	}
}

// end releases the timer and the context.
func (f *importLimiter) end() {
	f.cancel(context.Canceled)
	f.timer.Stop()
}
