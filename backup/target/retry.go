package target

import "context"

type retryKey struct{}

// OnRetry returns a context under which a target calls report with each failure that it is about
// to retry. A call can retry for minutes, and should not do so silently. report replaces any
// function that ctx has, and must be safe for concurrent use.
func OnRetry(ctx context.Context, report func(error)) context.Context {
	return context.WithValue(ctx, retryKey{}, report)
}

// ReportRetry calls the function that OnRetry has added to ctx, if there is one.
func ReportRetry(ctx context.Context, err error) {
	if report, ok := ctx.Value(retryKey{}).(func(error)); ok {
		report(err)
	}
}
