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
func (s *Server) awaitShare(ctx context.Context, t fairshare.Tenant, r *kv.Request) error {
	r.SetUser(t.User)
	if s.cfg.Scheduler.Take(t, 1) == 1 {
		return nil
	}
	// A quarter of the requests in progress remains for tenants without a backlog.
	if !t.KeepAlive && s.inFlight.Total() > s.requestLimit()*3/4 && s.cfg.Scheduler.Waiting(t) {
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

// ownerOf returns whom a call counts for at the node's limits (package userlimit): the cluster's
// user, or else the keyspace. Its name may equal a user's, which only makes them share the reserve.
func ownerOf(ctx context.Context) string {
	if user, _ := ctx.Value(userKey{}).(string); user != "" {
		return user
	}
	name, _ := ctx.Value(keyspaceKey{}).(string)
	return name
}

// chargeMemoryTo names the owner of a call's memory. A request is received before it is authorized,
// and so counts for the previous owner on its connection until then.
func chargeMemoryTo(ctx context.Context, owner string) {
	if m := memoryOf(ctx); m != nil && m.claim.Conn().User() != owner {
		m.claim.Conn().SetUser(owner)
		m.claim.SetUser(owner)
	}
}
