package restore

import (
	"context"

	"golang.org/x/sync/errgroup"
)

// callsInFlight is how many keyspaces, or keys of a session, a restore or a promotion works on at a
// time.
const callsInFlight = 32

// inParallel calls f for callsInFlight items at a time, and returns the results in order. It
// stops at the first error.
func inParallel[T, R any](
	ctx context.Context, items []T, f func(context.Context, T) (R, error),
) ([]R, error) {
	results := make([]R, len(items))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(callsInFlight)
	for i, item := range items {
		group.Go(func() (err error) {
			if err = context.Cause(ctx); err == nil {
				results[i], err = f(ctx, item)
			}
			return err
		})
	}
	if err := group.Wait(); err != nil {
		return nil, err
	}
	return results, nil
}
