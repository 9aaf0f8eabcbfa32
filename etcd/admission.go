package etcd

import (
	"context"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/admission"
	"github.com/flotilla-kv/flotilla/server/fairshare"
)

// maxRateDelay is how long the rate limit may delay a call. etcd clients do not retry calls that
// are rejected for load, so a client with few calls in flight is slowed down instead.
const maxRateDelay = time.Second

// callerOf returns who is charged for an authorized call.
func callerOf(ctx context.Context) admission.Caller {
	user, _ := ctx.Value(userKey{}).(string)
	keyspace, _ := ctx.Value(keyspaceKey{}).(string)
	return admission.Caller{User: user, Keyspace: keyspace}
}

// awaitRate blocks until the rate limit admits a call.
func (s *Server) awaitRate(ctx context.Context) error {
	now, may := time.Now(), maxRateDelay
	if deadline, ok := ctx.Deadline(); ok {
		// Limit the wait, or all tokens would go to calls that expire while waiting.
		may = min(may, deadline.Sub(now)/2)
	}
	wait, ok := s.port.Reserve(callerOf(ctx), now, 1, may)
	if !ok {
		return rpctypes.ErrGRPCRequestTooManyRequests
	}
	if wait > 0 && ctxtime.Sleep(ctx, wait) != nil {
		return contextError(ctx, ctx.Err())
	}
	return nil
}

// awaitShare blocks until the scheduler lets a request start. It is called for each request to the
// backend rather than for each call, so that the pages of a snapshot and the reads of a watch that
// catches up are scheduled too, and a call that waits for a lock or an event costs nothing.
func (s *Server) awaitShare(ctx context.Context, t fairshare.Tenant, r *kv.Request) error {
	r.SetUser(t.User)
	if s.cfg.Scheduler.Take(t, 1) == 1 {
		return nil
	}
	// A quarter of the requests in progress remains for tenants without a backlog.
	if !t.KeepAlive && s.port.Calls.Total() > s.requestLimit()*3/4 && s.cfg.Scheduler.Waiting(t) {
		return rpctypes.ErrGRPCRequestTooManyRequests
	}
	if err := s.port.AwaitShare(ctx, t, 1); err != nil {
		return contextError(ctx, err)
	}
	if r.Verb.Reads() { // or the delay would count as reading
		r.Trace.Enter(reqtrace.Apply, s.cfg.Activity.Now())
	}
	return nil
}

// tenantOf returns the tenant that is charged for a request.
func (s *Server) tenantOf(ctx context.Context, head []byte, r *kv.Request) fairshare.Tenant {
	c := callerOf(ctx)
	if c.Keyspace = keyspaceName(head); c.User == "" {
		c.KeyspaceUser = s.auditName(ctx, head)
	}
	t := c.Tenant()
	t.KeepAlive = r.Urgent() || ctx.Value(urgentKey{}) != nil
	return t
}

// chargeMemory names the owner of a call's memory. A request is received before it is authorized,
// and so counts for the previous owner on its connection until then.
func chargeMemory(ctx context.Context) {
	if m := memoryOf(ctx); m != nil {
		owner := callerOf(ctx).Owner()
		m.claim.Conn().SetUser(owner)
		m.claim.SetUser(owner)
	}
}
