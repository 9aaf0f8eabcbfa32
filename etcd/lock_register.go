package etcd

import (
	"context"
	"errors"
	"io"
	"net/http"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/etcdlockpb"
)

// This file serves the Lock and Election services under etcd's gRPC names and JSON paths. It takes
// the place of generated code, which would register etcd's protobuf names (see package etcdlockpb).

const (
	lockServiceName     = "v3lockpb.Lock"
	electionServiceName = "v3electionpb.Election"
)

// lockMethod is a method of the Lock or Election service.
type lockMethod struct {
	service, name     string
	request, response proto.Message // only their types are used
	// Exactly one of these is set.
	unary  grpc.MethodHandler
	stream grpc.StreamHandler
}

func (m lockMethod) fullName() string { return "/" + m.service + "/" + m.name }

// path returns the method's JSON path, such as /v3/election/campaign.
func (m lockMethod) path() string {
	_, service, _ := strings.Cut(m.service, ".")
	return strings.ToLower("/v3/" + service + "/" + m.name)
}

func (l *lockService) methods() []lockMethod {
	return []lockMethod{
		unaryLockMethod(lockServiceName, "Lock", l.lock),
		unaryLockMethod(lockServiceName, "Unlock", l.unlock),
		unaryLockMethod(electionServiceName, "Campaign", l.campaign),
		unaryLockMethod(electionServiceName, "Proclaim", l.proclaim),
		unaryLockMethod(electionServiceName, "Leader", l.leader),
		unaryLockMethod(electionServiceName, "Resign", l.resign),
		{
			service: electionServiceName, name: "Observe", stream: l.serveObserve,
			request: &etcdlockpb.LeaderRequest{}, response: &etcdlockpb.LeaderResponse{},
		},
	}
}

func newLike(m proto.Message) proto.Message { return m.ProtoReflect().New().Interface() }

func unaryLockMethod[Req, Resp proto.Message](
	service, name string, call func(context.Context, Req) (Resp, error),
) lockMethod {
	m := lockMethod{service: service, name: name, request: *new(Req), response: *new(Resp)}
	handle := func(ctx context.Context, req any) (any, error) {
		resp, err := call(ctx, req.(Req))
		return resp, lockError(err)
	}
	m.unary = func(
		srv any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor,
	) (any, error) {
		req := newLike(m.request)
		if err := decode(req); err != nil {
			return nil, err
		}
		// The server has an interceptor, because it was created with Server.Options.
		info := &grpc.UnaryServerInfo{Server: srv, FullMethod: m.fullName()}
		return intercept(ctx, req, info, handle)
	}
	return m
}

func (l *lockService) serveObserve(_ any, stream grpc.ServerStream) error {
	r := &etcdlockpb.LeaderRequest{}
	if err := stream.RecvMsg(r); err != nil {
		return err
	}
	return lockError(l.observe(stream.Context(), r, func(resp *etcdlockpb.LeaderResponse) error {
		return stream.SendMsg(resp)
	}))
}

// lockError converts an error of the KV service. etcd's Lock and Election services return those
// with the same text and the code Unknown. The codes that make clients retry, and those of a call
// that has ended, are kept.
func lockError(err error) error {
	switch status.Code(err) {
	case codes.Unavailable, codes.Canceled, codes.DeadlineExceeded:
		return err
	}
	if known, ok := errors.AsType[rpctypes.EtcdError](rpctypes.Error(err)); ok {
		return status.Error(codes.Unknown, known.Error())
	}
	return err
}

// register registers both services.
func (l *lockService) register(g *grpc.Server) {
	for _, service := range []string{lockServiceName, electionServiceName} {
		desc := &grpc.ServiceDesc{ServiceName: service, HandlerType: (*any)(nil)}
		for _, m := range l.methods() {
			switch {
			case m.service != service:
			case m.unary != nil:
				method := grpc.MethodDesc{MethodName: m.name, Handler: m.unary}
				desc.Methods = append(desc.Methods, method)
			default:
				desc.Streams = append(desc.Streams, grpc.StreamDesc{
					StreamName: m.name, Handler: m.stream, ServerStreams: true,
				})
			}
		}
		meteredServer{l.s, g}.RegisterService(desc, l)
	}
}

// registerJSON adds both services to the JSON gateway.
func (l *lockService) registerJSON(
	_ context.Context, mux *runtime.ServeMux, conn *grpc.ClientConn,
) error {
	for _, m := range l.methods() {
		err := mux.HandlePath(http.MethodPost, m.path(),
			func(w http.ResponseWriter, r *http.Request, _ map[string]string) {
				if err := m.serveJSON(mux, conn, w, r); err != nil {
					_, out := runtime.MarshalerForRequest(mux, r)
					runtime.HTTPError(r.Context(), mux, out, w, r, err)
				}
			})
		if err != nil {
			return err
		}
	}
	return nil
}

// serveJSON translates a JSON request into a gRPC call. If it returns an error, it has written
// nothing.
func (m lockMethod) serveJSON(
	mux *runtime.ServeMux, conn *grpc.ClientConn, w http.ResponseWriter, r *http.Request,
) error {
	ctx, cancel := context.WithCancel(r.Context())
	defer cancel()
	ctx, err := runtime.AnnotateContext(ctx, mux, r, m.fullName())
	if err != nil {
		return err
	}
	in, out := runtime.MarshalerForRequest(mux, r)
	body, err := io.ReadAll(r.Body) // see meteredWriter.readBody
	req := newLike(m.request)
	if err == nil && len(body) > 0 {
		err = in.Unmarshal(body, req)
	}
	if err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}
	ctx = runtime.NewServerMetadataContext(ctx, runtime.ServerMetadata{})
	if m.unary != nil {
		resp := newLike(m.response)
		if err := conn.Invoke(ctx, m.fullName(), req, resp); err != nil {
			return err
		}
		runtime.ForwardResponseMessage(ctx, mux, out, w, r, resp)
		return nil
	}
	stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, m.fullName())
	if err != nil {
		return err
	}
	_ = stream.SendMsg(req) // RecvMsg returns the reason for a failure
	runtime.ForwardResponseStream(ctx, mux, out, w, r, func() (proto.Message, error) {
		resp := newLike(m.response)
		return resp, stream.RecvMsg(resp)
	})
	return nil
}
