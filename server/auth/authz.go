package auth

import (
	"context"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/repairpb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

// Authorization of RPCs. Any user may make the calls that clients need for routing, and an
// administrator of a key prefix may make the calls that concern only those keys. Every other call,
// including any that is added later, requires a cluster administrator; to open one up, add a case
// to authorize. Data streams authorize each key separately, in package kvservice.

// authorizeUnary is the interceptor that authenticates, authorizes and audits a call, and redacts
// its reply.
func (m *Manager) authorizeUnary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
) (any, error) {
	if info.FullMethod == adminpb.Entrance_Certify_FullMethodName {
		return handle(ctx, req) // the handler authenticates the caller by its join token
	}
	c, err := m.Authenticate(ctx)
	if err == nil {
		err = m.authorizeMethod(ctx, &c, info.FullMethod)
	}
	var perms *access.Set
	if err == nil && c.isUser() {
		perms = m.Guard.Caller(c.Name, c.token, nowMillis).Permissions()
		err = authorize(req, perms)
	}
	if err != nil {
		m.audit.refused(&c, info.FullMethod, status.Convert(err).Message())
		return nil, err
	}
	reply, err := handle(ctx, req)
	if !noderpc.IsForwarded(ctx) {
		m.audit.command(&c, req, err)
	}
	if err != nil || perms == nil {
		return reply, err
	}
	return redact(reply, req, perms), nil
}

// authorizeStream is the interceptor that authenticates and authorizes a new stream.
func (m *Manager) authorizeStream(
	srv any, s grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler,
) error {
	c, err := m.Authenticate(s.Context())
	if err == nil {
		err = m.authorizeMethod(s.Context(), &c, info.FullMethod)
	}
	if err != nil {
		m.audit.refused(&c, info.FullMethod, status.Convert(err).Message())
		return err
	}
	return handle(srv, s)
}

// authorizeMethod rejects a user's call to a method that is reserved for nodes.
func (m *Manager) authorizeMethod(ctx context.Context, c *Caller, method string) error {
	if !NodesOnly(ctx, method) || c.Node || c.Name == "" {
		return nil
	}
	return status.Errorf(codes.PermissionDenied, "%s is reserved for cluster nodes, and user %q may not call it; if the caller is a node, list its name in nodes.txt in the --certs directory of every node", method, c.Name)
}

// authorize returns an error unless the caller's permissions allow an admin RPC.
func authorize(req any, perms *access.Set) error {
	if perms == nil {
		return nil
	}
	enough := false
	switch r := req.(type) {
	case *adminpb.LookupRequest, *adminpb.ShowAccessRequest, *adminpb.ChangeAccessRequest,
		*adminpb.UsageRequest, *grpc_health_v1.HealthCheckRequest,
		*grpc_health_v1.HealthListRequest:
		enough = true // the reply is redacted, or the handler checks the change
	case *activitypb.HotKeysRequest, *activitypb.SlowRequestsRequest, *activitypb.ClientsRequest,
		*activitypb.MembersRequest, *activitypb.EventsRequest, *activitypb.LoadRequest:
		enough = true // the handler redacts the reply
	case *adminpb.ShowClockRequest:
		enough = true // reads by time need it
	case *adminpb.StatusRequest:
		enough = r.GetLocalOnly()
	case *adminpb.ListRangesRequest:
		// A search matches and sorts by the bounds and statistics that redact removes.
		enough = r.GetSearch() == nil && kv.OfUsers(r.GetStart()) &&
			perms.Span(r.GetStart(), r.GetEnd())&access.Admin != 0 && len(r.GetEnd()) > 0
	case *adminpb.SplitRangeRequest:
		enough = r.GetRangeId() == 0 && perms.Key(r.GetKey())&access.Admin != 0
	}
	switch {
	case enough || perms.Global()&access.Admin != 0:
		return nil
	case perms.Unknown():
		return status.Error(codes.Unavailable, "the node has not loaded user permissions since it started: retry, or if the cluster has lost its quorum, run the command on a node's machine, with the node's certificate")
	}
	return status.Errorf(codes.PermissionDenied, "user %q is not a cluster administrator: to change that, run \"flotilla access grant %s admin --all\" with the certificate of an administrator or a node", perms.Name(), perms.Name())
}

// NodesOnly reports whether only nodes may make a call.
func NodesOnly(ctx context.Context, method string) bool {
	return strings.HasPrefix(method, "/"+adminpb.Control_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+adminpb.Contests_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+adminpb.Rollout_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+adminpb.Marks_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+adminpb.Campaigns_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+repairpb.Repair_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+rpc.PeerService+"/") || noderpc.IsForwarded(ctx)
}
