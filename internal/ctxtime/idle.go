package ctxtime

import (
	"context"
	"errors"
	"time"
)

// WithIdleTimeout returns a context that expires when keepAlive has not been called for d.
// keepAlive is safe for concurrent use.
func WithIdleTimeout(ctx context.Context, d time.Duration) (
	_ context.Context, keepAlive func(), _ context.CancelFunc,
) {
	ctx, cancel := context.WithCancelCause(ctx)
	timer := time.AfterFunc(d, func() { cancel(context.DeadlineExceeded) })
	return idleContext{ctx}, func() { timer.Reset(d) }, func() { timer.Stop(); cancel(nil) }
}

// idleContext reports a lack of progress as a timeout, not as a cancellation.
type idleContext struct{ context.Context }

func (c idleContext) Err() error {
	err := c.Context.Err()
	if err != nil && errors.Is(context.Cause(c.Context), context.DeadlineExceeded) {
		return context.DeadlineExceeded
	}
	return err
}
