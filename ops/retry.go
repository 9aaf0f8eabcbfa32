package ops

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
)

// RetryDelay is the pause before a request is repeated.
const RetryDelay = 100 * time.Millisecond

// Final reports whether no retry with the same client cures err, or err is one of a tool's own
// final errors. A tool that outlasts other failures must exit, so that its supervisor notices.
func Final(err error, own ...error) bool {
	matches := func(kind error) bool { return errors.Is(err, kind) }
	return slices.ContainsFunc(own, matches) || slices.ContainsFunc([]error{
		ErrRefused, ErrUnsupported,
		client.ErrDenied, client.ErrInvalid, client.ErrClosed, client.ErrClusterReplaced,
	}, matches)
}

// Transient reports whether err is an outage of the cluster, which repeating an idempotent call may
// outlast. The kind does not decide that alone, because its cause may be final.
func Transient(err error) bool {
	return !Final(err) && (errors.Is(err, client.ErrUnavailable) ||
		errors.Is(err, client.ErrUnknownOutcome) && !errors.Is(err, client.ErrInternal))
}

// Retry repeats an idempotent call while its error is transient. The timeout of c limits all
// attempts together.
func Retry[T any](ctx context.Context, c Conn, call func(context.Context) (T, error)) (T, error) {
	ctx, cancel := c.Limit(ctx)
	defer cancel()
	for {
		result, err := call(ctx)
		if !Transient(err) || ctxtime.Sleep(ctx, RetryDelay) != nil {
			return result, err
		}
	}
}
