package clienthook

import "context"

type deleteProgressKey struct{}

// WithDeleteProgress returns a context whose range deletions call f; see core.Call.Deleted.
func WithDeleteProgress(ctx context.Context, f func(keys uint64)) context.Context {
	return context.WithValue(ctx, deleteProgressKey{}, f)
}

// DeleteProgress returns the function of WithDeleteProgress, or nil.
func DeleteProgress(ctx context.Context) func(keys uint64) {
	f, _ := ctx.Value(deleteProgressKey{}).(func(uint64))
	return f
}
