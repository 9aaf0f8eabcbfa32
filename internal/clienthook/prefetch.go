// Package clienthook passes internal settings to package client in contexts.
package clienthook

import "context"

type prefetchKey struct{}

// WithPrefetch returns a context with which client.Open looks up the ranges of some internal keys
// while it connects. That saves the first call to each of them a round trip.
func WithPrefetch(ctx context.Context, keys ...[]byte) context.Context {
	return context.WithValue(ctx, prefetchKey{}, keys)
}

// Prefetch returns the keys of WithPrefetch.
func Prefetch(ctx context.Context) [][]byte {
	keys, _ := ctx.Value(prefetchKey{}).([][]byte)
	return keys
}
