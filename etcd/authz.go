package etcd

import (
	"context"
	"errors"
	"strings"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
)

// This file admits calls in clusters with certificates. Every call passes through authorize, which
// requires a grant on the whole keyspace, or a user of the keyspace itself. Unknown calls require a
// cluster administrator. The methods then authorize each request (auth_check.go).

// Authenticator identifies callers.
type Authenticator interface {
	// Caller returns the user who made a call, or an error if the call is unauthenticated. A nil
	// caller is unrestricted. If the call carries a token, the client certificate is ignored, even
	// if the token is invalid (as in etcd).
	Caller(ctx context.Context) (*access.Caller, error)
	// Refused records a denied request in the audit log.
	Refused(ctx context.Context, user, method, why string)
}

// keyspaceKey is the context key for the keyspace of an authorized call.
type keyspaceKey struct{}

// clusterAdmin is a sentinel for requests that require a cluster administrator.
const clusterAdmin = access.Permissions(0)

// requiredPermissions returns the keyspace permissions that a request needs. Any request that
// reveals the existence or value of a key needs read permission.
func requiredPermissions(req any) access.Permissions {
	switch r := req.(type) {
	case *pb.RangeRequest, *pb.LeaseTimeToLiveRequest, *pb.LeaseLeasesRequest, *pb.HashRequest,
		*pb.HashKVRequest, *pb.MemberListRequest, *pb.StatusRequest, *pb.AuthStatusRequest,
		*pb.WatchCreateRequest, *pb.SnapshotRequest:
		return access.Read
	case *pb.AuthEnableRequest, *pb.AuthDisableRequest, *pb.AuthUserAddRequest,
		*pb.AuthUserGetRequest, *pb.AuthUserListRequest, *pb.AuthUserDeleteRequest,
		*pb.AuthUserChangePasswordRequest, *pb.AuthUserGrantRoleRequest,
		*pb.AuthUserRevokeRoleRequest, *pb.AuthRoleAddRequest, *pb.AuthRoleGetRequest,
		*pb.AuthRoleListRequest, *pb.AuthRoleDeleteRequest, *pb.AuthRoleGrantPermissionRequest,
		*pb.AuthRoleRevokePermissionRequest:
		return access.Admin
	case *pb.PutRequest:
		if r.PrevKv || r.IgnoreValue || r.IgnoreLease {
			return access.Read | access.Write
		}
		return access.Write
	case *pb.LeaseGrantRequest, *pb.LeaseKeepAliveRequest:
		return access.Write
	case *pb.DeleteRangeRequest, *pb.CompactionRequest, *pb.LeaseRevokeRequest,
		*pb.DefragmentRequest:
		return access.Read | access.Write
	case *pb.TxnRequest:
		if mayWrite(r) {
			return access.Read | access.Write
		}
		return access.Read
	case *pb.AlarmRequest:
		if r.Action == pb.AlarmRequest_GET {
			return access.Read
		}
		return access.Read | access.Write
	}
	return clusterAdmin
}

// mayWrite reports whether any branch of a transaction writes.
func mayWrite(r *pb.TxnRequest) bool {
	for _, ops := range [][]*pb.RequestOp{r.Success, r.Failure} {
		for _, op := range ops {
			switch op := op.Request.(type) {
			case *pb.RequestOp_RequestRange:
			case *pb.RequestOp_RequestTxn:
				if mayWrite(op.RequestTxn) {
					return true
				}
			default:
				return true
			}
		}
	}
	return false
}

// streamPermissions is like requiredPermissions, but for streams.
func streamPermissions(method string) access.Permissions {
	switch method {
	case pb.Watch_Watch_FullMethodName, pb.KV_RangeStream_FullMethodName,
		pb.Maintenance_Snapshot_FullMethodName:
		return access.Read
	case pb.Lease_LeaseKeepAlive_FullMethodName:
		return access.Write
	}
	return clusterAdmin
}

// isRecipe reports whether a method belongs to the Lock or Election service. Those call the other
// methods, which authorize each step.
func isRecipe(method string) bool {
	return strings.HasPrefix(method, "/v3lockpb.Lock/") ||
		strings.HasPrefix(method, "/v3electionpb.Election/")
}

// authorize checks that the caller has the needed permissions, and returns a context that carries
// the selected keyspace. It also returns a caller who is denied.
func (s *Server) authorize(
	ctx context.Context, method string, need access.Permissions,
) (context.Context, *access.Caller, error) {
	caller, err := s.caller(ctx)
	if err != nil {
		return ctx, nil, err
	}
	perms := caller.Permissions()
	if perms.Unknown() {
		perms = awaitPermissions(ctx, caller)
	}
	if caller == nil || caller.Anonymous() { // only the keyspace's own users and roles apply
		return context.WithValue(ctx, keyspaceKey{}, s.selectKeyspace(ctx, nil)), caller, nil
	}
	if perms.Unknown() {
		return ctx, nil, status.Error(codes.Unavailable, "etcdserver: the node has just started and has not loaded the access list yet")
	}
	name := s.selectKeyspace(ctx, perms)
	if need == clusterAdmin && isRecipe(method) {
		need = access.Read
	}
	admitted := context.WithValue(context.WithValue(ctx, keyspaceKey{}, name), callerKey{}, caller)
	if permits(perms, name, need) {
		return admitted, caller, nil
	}
	err = rpctypes.ErrGRPCPermissionDenied
	if need != clusterAdmin {
		err = s.admitKeyspaceUser(admitted, caller)
	}
	if err == nil {
		return context.WithValue(admitted, keyspaceUserKey{}, true), caller, nil
	}
	if errors.Is(err, rpctypes.ErrGRPCPermissionDenied) {
		s.cfg.Auth.Refused(ctx, perms.Name(), method, "permission denied in keyspace "+name)
	}
	return ctx, caller, err
}

// awaitPermissions lets a node that has just started receive the access list, because etcd's
// clients do not retry a refused write. A node of an open cluster has no saved list to start with.
func awaitPermissions(ctx context.Context, caller *access.Caller) *access.Set {
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	check := func() {
		if !caller.Permissions().Unknown() {
			cancel()
		}
	}
	defer caller.Watch(check)()
	check()
	<-ctx.Done()
	return caller.Permissions()
}

// keyspaceUserKey marks the context of a call that admitKeyspaceUser has admitted.
type keyspaceUserKey struct{}

// admitKeyspaceUser returns nil if the keyspace has authentication enabled and knows the caller.
func (s *Server) admitKeyspaceUser(ctx context.Context, caller *access.Caller) error {
	denied := rpctypes.ErrGRPCPermissionDenied
	if caller == s.guest {
		denied = rpctypes.ErrGRPCInvalidAuthToken
	}
	knows := func(v *authView) bool {
		if v == nil {
			return false
		}
		who, _ := s.identify(ctx, v)
		return who.user != nil
	}
	head, err := s.headOf(ctx)
	if err != nil {
		return denied
	}
	if knows(s.auth.get(head)) {
		return nil
	}
	v, _, err := s.currentAuth(withLocalRead(ctx, localStale), head)
	if err == nil && !knows(v) {
		return denied
	}
	return err
}

func permits(perms *access.Set, name string, need access.Permissions) bool {
	switch need {
	case clusterAdmin:
		return perms.Global()&access.Admin != 0
	case access.Metrics:
		return perms.AllMetrics() || perms.Keyspace(name)&access.Read != 0
	}
	return perms.Keyspace(name)&need == need
}

// selectKeyspace returns the keyspace that a call addresses. If the call does not select one and
// the user has permissions on exactly one keyspace, that keyspace is used.
func (s *Server) selectKeyspace(ctx context.Context, perms *access.Set) string {
	if s.cfg.Keyspace != "" {
		return s.cfg.Keyspace
	}
	if name, ok := keyspaceOf(hostOf(ctx)); ok {
		return name
	}
	if perms != nil && perms.Name() == "" { // a guest, whose certificate no longer counts
		token, _ := tokenOf(ctx)
		if name, ok := rbac.TokenKeyspace(token); ok {
			return name
		}
	}
	if own := perms.Keyspaces(); len(own) == 1 && perms.Global()&access.Admin == 0 {
		return own[0]
	}
	return DefaultKeyspace
}

// caller authenticates a call. A keyspace's token yields s.guest, and is verified later.
func (s *Server) caller(ctx context.Context) (*access.Caller, error) {
	if s.cfg.Auth == nil {
		return nil, nil
	}
	if call, passed, err := s.calls.find(ctx); passed {
		return call.by, err
	}
	token, shown := tokenOf(ctx)
	if _, ofKeyspace := rbac.TokenKeyspace(token); ofKeyspace {
		return s.guest, s.checkEncrypted(ctx)
	}
	if shown {
		ctx = withToken(ctx, token)
	}
	caller, err := s.cfg.Auth.Caller(ctx)
	switch {
	case status.Code(err) != codes.Unauthenticated:
		return caller, err
	case shown:
		return nil, rpctypes.ErrGRPCInvalidAuthToken // makes clients log in again
	}
	return nil, status.Error(codes.Unauthenticated, "etcdserver: not authenticated: connect with TLS, and use a certificate of this cluster or log in with a user name and password")
}

// withToken returns a context that carries a token the way Flotilla's native clients send it.
func withToken(ctx context.Context, token string) context.Context {
	md, _ := metadata.FromIncomingContext(ctx)
	md = md.Copy()
	md.Set(certs.AuthorizationKey, certs.Bearer+token)
	return metadata.NewIncomingContext(ctx, md)
}

// Options returns the options for a gRPC server that serves s. They enforce authorization and rate
// limits on every call, and record it.
func (s *Server) Options() []grpc.ServerOption {
	return append(transportOptions(s.cfg.Memory, s.cfg.TLS != nil),
		grpc.ChainUnaryInterceptor(s.unary),
		grpc.ChainStreamInterceptor(s.meterStream, s.stream, s.countStream))
}

func (s *Server) unary(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
) (resp any, err error) {
	switch req.(type) {
	case *pb.AuthenticateRequest:
		return handle(ctx, req)
	case *healthpb.HealthCheckRequest: // open to every user, like /health
		caller, err := s.caller(ctx)
		if err == nil && caller == s.guest {
			_, _, err = s.authorize(ctx, info.FullMethod, access.Read)
		}
		if err != nil {
			return nil, err
		}
		return handle(ctx, req)
	}
	call := s.observe(ctx, req)
	admitted, caller, err := s.authorize(ctx, info.FullMethod, requiredPermissions(req))
	call.admit(admitted, caller.Name())
	chargeMemory(call)
	if err == nil && s.cfg.UserRate > 0 {
		err = s.awaitRate(call)
		if _, reads := req.(*pb.RangeRequest); reads { // or the delay would count as reading
			call.trace.Enter(reqtrace.Apply, s.cfg.Activity.Now())
		}
	}
	if err == nil {
		resp, err = handle(call, req)
	}
	call.end(resp, err)
	return resp, err
}

// errPermissionRevoked ends a stream whose caller has lost the permission for it.
var errPermissionRevoked = errors.New("permission was revoked")

func (s *Server) stream(
	srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler,
) error {
	need := streamPermissions(info.FullMethod)
	ctx, caller, err := s.authorize(stream.Context(), info.FullMethod, need)
	ctx = context.WithValue(ctx, userKey{}, caller.Name())
	if err == nil && !info.IsClientStream {
		err = s.awaitRate(ctx)
	}
	if err != nil {
		return err
	}
	identifyClient(ctx, s.clientOf(ctx), caller.Name(), admittedKeyspace(ctx))
	chargeMemory(ctx)
	if caller == nil {
		return handle(srv, &authorizedStream{stream, ctx, nil})
	}
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	name, _ := ctx.Value(keyspaceKey{}).(string)
	if isRecipe(info.FullMethod) {
		need = access.Read
	}
	ofKeyspace := ctx.Value(keyspaceUserKey{}) != nil // the methods check such a user's roles
	look := func() {
		if !caller.Anonymous() && !permits(caller.Permissions(), name, need) &&
			!(ofKeyspace && caller.Valid()) {
			end(errPermissionRevoked)
		}
	}
	defer caller.Watch(look)()
	look() // permissions may have changed since the first check
	err = handle(srv, &authorizedStream{stream, ctx, look})
	if errors.Is(context.Cause(ctx), errPermissionRevoked) {
		return rpctypes.ErrGRPCPermissionDenied
	}
	return err
}

// authorizedStream is a stream with its authorized context.
type authorizedStream struct {
	grpc.ServerStream
	ctx     context.Context
	recheck func() // cancels ctx if the caller has lost permission; nil if it is unrestricted
}

// allowed returns an error if the caller has lost permission. It runs for each message, because no
// notification is sent when a token expires.
func (a *authorizedStream) allowed() error {
	if a.recheck == nil {
		return nil
	}
	if a.recheck(); errors.Is(context.Cause(a.ctx), errPermissionRevoked) {
		return rpctypes.ErrGRPCPermissionDenied
	}
	return nil
}

// SendMsg implements grpc.ServerStream.
func (a *authorizedStream) SendMsg(m any) error {
	if err := a.allowed(); err != nil {
		return err
	}
	return a.ServerStream.SendMsg(m)
}

// RecvMsg implements grpc.ServerStream.
func (a *authorizedStream) RecvMsg(m any) error {
	if err := a.ServerStream.RecvMsg(m); err != nil {
		return err
	}
	return a.allowed()
}

// Context implements grpc.ServerStream.
func (a *authorizedStream) Context() context.Context { return a.ctx }
