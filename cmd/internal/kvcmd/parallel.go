package kvcmd

import "sync"

// argsInFlight is how many arguments of a command are handled concurrently.
const argsInFlight = 64

// inParallel calls f for all items at once. It lets every call finish, so that none of them has an
// unknown outcome because another has failed.
func inParallel[T, R any](items []T, f func(T) (R, error)) ([]R, []error) {
	results, errs := make([]R, len(items)), make([]error, len(items))
	var wg sync.WaitGroup
	for i, item := range items {
		wg.Go(func() { results[i], errs[i] = f(item) })
	}
	wg.Wait()
	return results, errs
}
