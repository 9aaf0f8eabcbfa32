package target

import (
	"context"
	"errors"
	"time"

	"golang.org/x/time/rate"
)

const reportEvery = 15 * time.Second

// ErrStillWaiting marks a report about an attempt that is slow, and has not failed yet.
var ErrStillWaiting = errors.New("still waiting")

type retryKey struct{}

// OnRetry returns a context under which a target calls report with a failure that it is about to
// retry, at most every 15 seconds. A call can retry for minutes, and should not do so silently.
// report replaces any function that ctx has.
func OnRetry(ctx context.Context, report func(error)) context.Context {
	limit := &rate.Sometimes{Interval: reportEvery}
	return context.WithValue(ctx, retryKey{}, func(err error) { limit.Do(func() { report(err) }) })
}

// ReportRetry calls the function that OnRetry has added to ctx, if there is one.
func ReportRetry(ctx context.Context, err error) {
	if report, ok := ctx.Value(retryKey{}).(func(error)); ok {
		report(err)
	}
}
