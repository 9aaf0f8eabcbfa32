package ctxtime

import (
	"context"
	"errors"
	"sync/atomic"
	"time"
)

// WithIdleTimeout returns a context that expires when keepAlive has not been called for d.
// keepAlive is safe for concurrent use.
func WithIdleTimeout(ctx context.Context, d time.Duration) (
	_ context.Context, keepAlive func(), _ context.CancelFunc,
) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(d, func() { cancel(context.DeadlineExceeded) })
	idle := &idleContext{Context: ctx}
	keepAlive = func() {
		idle.expiry.Store(new(time.Now().Add(d)))
		timer.Reset(d)
	}
	keepAlive()
	return idle, keepAlive, func() { timer.Stop(); cancel(nil) }
}

// Expiry is like ctx.Deadline, but also considers when an idle timeout expires without further
// progress.
func Expiry(ctx context.Context) (end time.Time, bounded bool) {
	end, bounded = ctx.Deadline()
	idle, ok := ctx.Value(idleKey{}).(*idleContext)
	// context.WithoutCancel keeps the value, but not the timeout.
	if !ok || idle.Done() != ctx.Done() {
		return end, bounded
	}
	if expiry := *idle.expiry.Load(); !bounded || expiry.Before(end) {
		return expiry, true
	}
	return end, true
}

type idleKey struct{}

// idleContext reports a lack of progress as a timeout, not as a cancellation.
type idleContext struct {
	context.Context
	expiry atomic.Pointer[time.Time]
}

func (c *idleContext) Value(key any) any {
	if key == (idleKey{}) {
		return c
	}
	return c.Context.Value(key)
}

func (c *idleContext) Err() error {
	err := c.Context.Err()
	if err != nil && errors.Is(context.Cause(c.Context), context.DeadlineExceeded) {
		return context.DeadlineExceeded
	}
	return err
}
