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

	mu     sync.Mutex
	window importWindow
	lines  int
	bytes  int
	since  time.Time // time of the last acknowledgement, or of the first write after an idle period
	timer  *time.Timer
}

// newImportLimiter returns a limiter with a fixed window, or an adaptive one for 0.
func newImportLimiter(ctx context.Context, timeout time.Duration, window int) *importLimiter {
	f := &importLimiter{timeout: timeout, released: make(chan struct{}, oneToken)}
	f.window = newImportWindow(window)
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

// acquire waits until a record of the given size fits within the limits. It returns the window's
// round, for acknowledged.
func (f *importLimiter) acquire(bytes int) (round int, _ error) {
	for {
		f.mu.Lock()
		full := f.lines >= f.window.size
		free := f.lines == 0 || !full && f.bytes+bytes <= maxImportBytes
		f.window.filled, round = f.window.filled || full, f.window.round
		if free {
			if f.lines == 0 {
				f.since = time.Now()
			}
			f.lines++
			f.bytes += bytes
		}
		f.mu.Unlock()
		if free {
			return round, f.Err()
		}
		select {
		case <-f.released:
		case <-f.Done():
			return round, f.Err()
		}
	}
}

// acknowledged frees the quota held by a record that was written.
func (f *importLimiter) acknowledged(bytes, round int, latency time.Duration) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.since = time.Now()
	f.window.acknowledged(round, latency)
	f.release(bytes)
}

// abandon frees the quota held by a record that failed or was skipped.
func (f *importLimiter) abandon(bytes int) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.release(bytes)
}

func (f *importLimiter) release(bytes int) {
	f.lines--
	f.bytes -= bytes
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
