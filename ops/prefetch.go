package ops

import (
	"context"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Prefetch returns a context with which a new client looks up the range of a key, or of a prefix,
// while it connects.
func Prefetch(ctx context.Context, key []byte) context.Context {
	return withPrefetch(ctx, kv.UserKey(nil, key))
}

// PrefetchWithSessions is like Prefetch, for a client that also starts a session.
func PrefetchWithSessions(ctx context.Context, key []byte) context.Context {
	return withPrefetch(ctx, kv.UserKey(nil, key), []byte{kv.SessionPrefix})
}

// PrefetchKeyspaces is like Prefetch, for a client that calls all etcd keyspaces at once. A lookup
// returns only the ranges from its key on, so calls that start out of order need several rounds.
func PrefetchKeyspaces(ctx context.Context) context.Context {
	return withPrefetch(ctx, []byte{kv.KeyspacePrefix})
}

type prefetchKey struct{}

func withPrefetch(ctx context.Context, keys ...[]byte) context.Context {
	return context.WithValue(ctx, prefetchKey{}, keys)
}

// PrefetchOption returns the option that a context from Prefetch adds to client.Open.
func PrefetchOption(ctx context.Context) client.Option {
	keys, _ := ctx.Value(prefetchKey{}).([][]byte)
	return friend.Static[client.Client]().WithPrefetch(keys)
}
