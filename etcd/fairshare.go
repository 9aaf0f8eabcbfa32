package etcd

import (
	"context"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/flotilla-kv/flotilla/internal/fairshare"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxTenantName bounds the part of a user's name that is sent with each forwarded request.
const maxTenantName = 256

// awaitShare blocks until the scheduler lets a request start. It is called for each request to the
// backend rather than for each call, so that the pages of a snapshot and the reads of a watch that
// catches up are scheduled too, and a call that waits for a lock or an event costs nothing.
func (s *Server) awaitShare(ctx context.Context, head []byte, r *kv.Request) error {
	t := s.tenantOf(ctx, head, r)
	r.SetUser(t.User)
	if s.cfg.Scheduler.Take(t, 1) == 1 {
		return nil
	}
	// A quarter of the requests in progress remains for tenants without a backlog.
	if !t.KeepAlive && s.inFlight.Load() > s.maxRequests*3/4 && s.cfg.Scheduler.Waiting(t) {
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
func (s *Server) tenantOf(ctx context.Context, head []byte, r *kv.Request) fairshare.Tenant {
	user, _ := ctx.Value(userKey{}).(string)
	if user == "" {
		user = s.auditName(ctx, head)
	}
	return fairshare.Tenant{
		Keyspace: keyspaceName(head), User: user[:min(len(user), maxTenantName)],
		KeepAlive: r.Urgent() || ctx.Value(urgentKey{}) != nil,
	}
}
