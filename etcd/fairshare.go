package etcd

import (
	"context"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/fairshare"
)

// maxRequestsToWait is the number of requests in progress above which a request that would have to
// wait for its share is rejected. The rest of maxRequests remains for the other tenants.
const maxRequestsToWait = maxRequests * 3 / 4

// awaitShare blocks until the scheduler lets a request start. It is called for each request to the
// backend rather than for each call, so that the pages of a snapshot and the reads of a watch that
// catches up are scheduled too, and a call that waits for a lock or an event costs nothing.
func (s *Server) awaitShare(ctx context.Context, head []byte, r *kv.Request) error {
	t := tenantOf(ctx, head, r)
	if s.cfg.Scheduler.Take(t, 1) == 1 {
		return nil
	}
	if !t.KeepAlive && s.inFlight.Load() > maxRequestsToWait {
		return rpctypes.ErrGRPCRequestTooManyRequests
	}
	if _, err := s.cfg.Scheduler.Wait(ctx, t, 1); err != nil {
		return contextError(ctx, err)
	}
	if r.Verb.Reads() { // or the delay would count as reading
		r.Trace.Enter(reqtrace.Apply, s.cfg.Activity.Now())
	}
	return nil
}

// tenantOf returns the tenant that is charged for a request.
func tenantOf(ctx context.Context, head []byte, r *kv.Request) fairshare.Tenant {
	user, _ := ctx.Value(userKey{}).(string)
	return fairshare.Tenant{
		Keyspace: string(head[1 : len(head)-1]), User: user,
		KeepAlive: r.Urgent() || ctx.Value(urgentKey{}) != nil,
	}
}
