package etcd

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync/atomic"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// callMemory is a context with the memory of a call or a watcher. Its claim covers the request, the
// last response from the leader, and what the call has kept of earlier ones. The node's own queries
// have none, so its methods accept nil.
type callMemory struct {
	context.Context
	claim         *membudget.Claim
	fetched, kept atomic.Int64
	last          atomic.Int64   // the size of the last response
	expected      atomic.Int64   // what runWrite has reserved
	http          *meteredWriter // set for a call of the JSON gateway, which shares the claim
}

type memoryKey struct{}

func (m *callMemory) Value(key any) any {
	if key == (memoryKey{}) {
		return m
	}
	return m.Context.Value(key)
}

func memoryOf(ctx context.Context) *callMemory {
	m, _ := ctx.Value(memoryKey{}).(*callMemory)
	return m
}

// unmetered hides a call's memory, which is not safe for concurrent requests. It is for requests
// whose number is bounded, and whose responses are small.
func unmetered(ctx context.Context) context.Context {
	return context.WithValue(ctx, memoryKey{}, nil)
}

// beginMemory returns the memory of a new gRPC call. The caller must call end.
func (s *Server) beginMemory(ctx context.Context) *callMemory {
	if by, _, _ := s.calls.find(ctx); by.writer != nil {
		by.writer.users.Add(1)
		return &callMemory{Context: ctx, claim: by.writer.claim, http: by.writer}
	}
	return &callMemory{Context: ctx, claim: s.cfg.Memory.ConnOf(ctx).Claim(membudget.Call)}
}

func (m *callMemory) end() {
	if m.http == nil {
		m.claim.Release()
	} else {
		m.http.release()
	}
}

// newClaim returns a further claim for the connection of a call.
func (s *Server) newClaim(ctx context.Context) *membudget.Claim {
	if m := memoryOf(ctx); m != nil {
		return m.claim.Conn().Claim(membudget.Call)
	}
	return s.cfg.Memory.ConnOf(ctx).Claim(membudget.Call)
}

// keep records that the call holds n bytes of all the responses so far.
func (m *callMemory) keep(n int) {
	if m == nil {
		return
	}
	if change := int64(n) - m.kept.Swap(int64(n)) - m.fetched.Swap(0); change != 0 {
		m.claim.Add(int(change))
	}
}

// idle releases all but the request, before the call waits for another client.
func (m *callMemory) idle() {
	if m.keep(0); m != nil {
		m.claim.EndExecution()
	}
}

func (m *callMemory) setPaging(paging bool) {
	if m != nil {
		m.claim.SetPaging(paging)
	}
}

// expect reserves n bytes in place of the last response.
func (m *callMemory) expect(ctx context.Context, n int) error {
	if m == nil {
		return nil
	}
	m.keep(int(m.kept.Load()))
	if err := m.claim.Grow(ctx, n); err != nil {
		return memoryError(err)
	}
	m.fetched.Add(int64(n))
	return nil
}

// fetch is like send, but first reserves the memory for the response.
func (s *Server) fetch(ctx context.Context, r *kv.Request) (resp *kv.Response, err error) {
	m := memoryOf(ctx)
	if m == nil {
		return s.send(ctx, r.Key, r)
	}
	m.keep(int(m.kept.Load()))
	likely := 0
	if r.Timestamp != 0 { // a further page, which the leader should not have to read twice
		likely = int(m.last.Load())
	}
	size, err := m.claim.Fetch(ctx, likely, func(limit uint32) (*kv.Response, error) {
		r.ResponseLimit = limit
		if r.Verb == kv.VerbRun && len(r.Value) > membudget.Small {
			resp, err = s.sendLargeWrite(ctx, r, m)
			return resp, err
		}
		resp, err = s.send(ctx, r.Key, r)
		return resp, err
	})
	m.fetched.Add(int64(size))
	m.last.Store(int64(size))
	return resp, memoryError(err)
}

// needsMemory refuses a large write, without effect, because its response needs so many bytes.
type needsMemory int

func (needsMemory) Error() string { return membudget.ErrOverloaded.Error() }

// sendLargeWrite fails instead of waiting for the memory of the response; see runWrite. A response
// up to the request's size needs none, because it takes the request's place, and the call's turn
// covers both meanwhile.
func (s *Server) sendLargeWrite(
	ctx context.Context, r *kv.Request, m *callMemory,
) (*kv.Response, error) {
	size := max(len(r.Value), int(m.expected.Load()))
	r.ResponseLimit = max(r.ResponseLimit, uint32(size+size/16)) // the response may have grown
	resp, err := s.send(ctx, r.Key, r)
	if err == nil && resp.NeededBytes() > 0 {
		return nil, needsMemory(resp.NeededBytes())
	}
	return resp, err
}

// runWrite calls write, which encodes and sends a request, until the response fits. It waits for
// memory only between those calls, so a waiting request has just the one copy that is counted.
func (m *callMemory) runWrite(ctx context.Context, write func() error) error {
	for {
		err := write()
		if m != nil && m.expected.Load() > 0 {
			m.claim.Add(-int(m.expected.Swap(0)))
		}
		needed, refused := errors.AsType[needsMemory](err)
		if !refused {
			return err
		}
		if err := m.claim.Grow(ctx, int(needed)); err != nil {
			return memoryError(err)
		}
		m.expected.Store(int64(needed))
	}
}

// memoryError converts the errors of package membudget.
func memoryError(err error) error {
	switch {
	case errors.Is(err, membudget.ErrOverloaded):
		return rpctypes.ErrGRPCRequestTooManyRequests
	case errors.Is(err, membudget.ErrBodyTooLarge):
		return rpctypes.ErrGRPCRequestTooLarge
	case errors.Is(err, membudget.ErrTooLarge):
		return status.Error(codes.InvalidArgument, "etcdserver: "+err.Error())
	}
	return err
}

// receive receives and decodes a request, and adds it to a claim. only is false on a client stream.
func receive(ctx context.Context, claim *membudget.Claim, into any, only bool) error {
	var data []byte
	in, err := membudget.Next(ctx, maxMessageBytes)
	switch {
	case only && errors.Is(err, io.EOF):
		return status.Error(codes.Internal, "cardinality violation: received no request message from non-client-streaming RPC")
	case err != nil:
	case only:
		data, err = in.ReceiveOnly(ctx, claim)
	default:
		data, err = in.Receive(ctx, claim)
	}
	if err == nil {
		err = claim.GrowForElements(ctx, membudget.CountFields(data))
	}
	if err != nil {
		return memoryError(err)
	}
	if err := proto.Unmarshal(data, into.(proto.Message)); err != nil {
		return status.Errorf(codes.Internal, "grpc: failed to unmarshal the received message: %v", err)
	}
	return nil
}

// meteredServer registers services whose unary calls count against the budget. An interceptor
// would run only after the request was received.
type meteredServer struct {
	s *Server
	g *grpc.Server
}

// RegisterService implements grpc.ServiceRegistrar.
func (r meteredServer) RegisterService(desc *grpc.ServiceDesc, impl any) {
	metered := *desc
	metered.Methods = slices.Clone(desc.Methods)
	for i, m := range desc.Methods {
		metered.Methods[i].Handler = r.s.meterUnary(m.Handler)
	}
	r.g.RegisterService(&metered, impl)
}

func (s *Server) meterUnary(handle grpc.MethodHandler) grpc.MethodHandler {
	return func(
		srv any, ctx context.Context, decode func(any) error, intercept grpc.UnaryServerInterceptor,
	) (any, error) {
		m := s.beginMemory(ctx)
		defer m.end()
		if m.http == nil {
			decode = func(into any) error { return receive(ctx, m.claim, into, true) }
		}
		resp, err := handle(srv, m, decode, intercept)
		if err != nil {
			return nil, err
		}
		if m.http != nil && m.claim.BeginEncoding(ctx) != nil {
			return nil, status.FromContextError(ctx.Err()).Err()
		}
		data, err := proto.Marshal(resp.(proto.Message))
		if m.http != nil || err != nil {
			return &framecodec.Raw{Data: data}, err
		}
		return m.claim.Hold(&framecodec.Raw{Data: data}), nil
	}
}

// meterStream is the first stream interceptor.
func (s *Server) meterStream(
	srv any, stream grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler,
) error {
	m := s.beginMemory(stream.Context())
	defer m.end()
	return handle(srv, &meteredStream{stream, m, info.IsClientStream})
}

// meteredStream is a stream whose messages count against the budget.
type meteredStream struct {
	grpc.ServerStream
	memory       *callMemory
	clientStream bool
}

func (s *meteredStream) Context() context.Context { return s.memory }

func (s *meteredStream) RecvMsg(into any) error {
	if s.memory.http != nil {
		return s.ServerStream.RecvMsg(into)
	}
	claim := s.memory.claim
	if s.clientStream {
		claim = claim.Conn().Claim(membudget.Call)
		defer claim.Release()
	}
	return receive(s.memory, claim, into, !s.clientStream)
}

func (s *meteredStream) SendMsg(message any) error {
	m, conn := s.memory, s.memory.claim.Conn()
	if !s.clientStream {
		m.claim.EndExecution()
	}
	size := proto.Size(message.(proto.Message))
	var claim *membudget.Claim
	if size > membudget.Small {
		claim = conn.Claim(membudget.Reply)
		defer claim.Release()
		if claim.Wait(m, min(size*m.copies(), conn.Budget().Largest())) != nil {
			return status.FromContextError(m.Err()).Err()
		}
	}
	data, err := proto.MarshalOptions{UseCachedSize: true}.Marshal(message.(proto.Message))
	if err != nil {
		return internalError(err.Error())
	}
	out := &framecodec.Raw{Data: data}
	if m.http != nil {
		return m.http.sendThrough(s.ServerStream, out)
	}
	if claim != nil {
		claim.Hold(out)
		claim.Release()
	}
	m.claim.BeginTransfer()
	defer m.claim.EndTransfer()
	return s.ServerStream.SendMsg(out)
}

// copies returns how many times a response counts.
func (m *callMemory) copies() int {
	if m != nil && m.http != nil {
		return jsonCopies
	}
	return 1
}
