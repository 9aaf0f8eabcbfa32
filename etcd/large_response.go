package etcd

import (
	"context"
	"errors"
	"math/rand/v2"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// LargeResponseBytes returns the largest response that a node builds or fetches in parts.
func LargeResponseBytes(memory *membudget.Budget) int {
	return min(keyspace.MaxLargeResponseBytes, memory.Largest()/2)
}

// outlast returns a context that ignores its parent's cancellation, and has a later deadline.
func outlast(parent context.Context) (context.Context, context.CancelFunc) {
	const grace = 2 * time.Second
	ctx := context.WithoutCancel(parent)
	if deadline, ok := parent.Deadline(); ok {
		return context.WithDeadline(ctx, deadline.Add(grace))
	}
	return context.WithCancel(ctx)
}

// sendLarge repeats a request that was refused, without effect, because its response does not fit
// into a frame. It fetches the response in parts.
func (s *Server) sendLarge(ctx context.Context, r *kv.Request) (*kv.Response, error) {
	// The size is known only once the request has been applied.
	if err := memoryOf(ctx).expect(ctx, LargeResponseBytes(s.cfg.Memory)); err != nil {
		return nil, err
	}
	// Only this call's claim accounts for the response that the leader holds. So the call fetches
	// it even if its client has gone, which releases it.
	ctx, cancel := outlast(leaderFirst(ctx))
	defer cancel()
	resp, err := s.send(ctx, r.Key, &kv.Request{
		Verb: r.Verb, Flags: r.Flags, Key: r.Key, Timestamp: r.Timestamp,
		Value: keyspace.AllowLarge(r.Value, rand.Uint64()),
	})
	if err != nil || resp.Code != kv.CodeOK {
		return resp, err
	}
	whole := *resp
	whole.Value, err = keyspace.FetchLarge(resp.Value, func(request []byte) ([]byte, error) {
		query := &kv.Request{Verb: kv.VerbAsk, Key: r.Key, Value: request, Limit: kv.ShortQuery}
		part, err := s.send(ctx, r.Key, query)
		if err != nil {
			return nil, err
		}
		if part.Code != kv.CodeOK {
			return nil, keyspace.ErrResponseLost
		}
		return part.Value, nil
	})
	switch {
	case err == nil:
		revision, _ := keyspace.ReportedRevision(r.Value, whole.Value)
		s.cfg.Floors.find(r.Key).raise(revision)
		return &whole, nil
	case r.Verb == kv.VerbRun: // clients must not get an error after which they repeat a write
		return nil, status.Error(codes.Unknown, "etcdserver: the request was applied, but the leader was lost while it sent the response: read the keys to see the result")
	case errors.Is(err, keyspace.ErrResponseLost):
		return nil, rpctypes.ErrGRPCLeaderChanged
	}
	return nil, err
}
