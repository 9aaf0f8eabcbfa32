package api

import (
	"slices"
	"strconv"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/reflection"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/server/muxport"
)

// workers is the number of long-lived goroutines for gRPC calls. Their stacks have already grown.
const workers = 512

// newGRPC returns a gRPC server for the API. The handlers take raw messages instead of using the
// generated code, so that they can authenticate a call and check its size before they decode it.
func (s *Server) newGRPC(opts ...grpc.ServerOption) *grpc.Server {
	g := rpc.NewServer(slices.Concat(opts, s.cfg.Options, []grpc.ServerOption{
		grpc.WaitForHandlers(true), grpc.MaxConcurrentStreams(maxStreams),
		grpc.StaticStreamWindowSize(s.cfg.Memory.CallWindow()),
		grpc.WriteBufferSize(membudget.WriteBuffer),
		grpc.ReadBufferSize(membudget.ReadBuffer(s.cfg.TLS != nil)),
		grpc.MaxRecvMsgSize(membudget.MinWindow), // for health checks and reflection
	})...)
	services := apipb.File_proto_apipb_flotilla_proto.Services()
	for i := range services.Len() {
		g.RegisterService(s.describe(services.Get(i)), nil)
	}
	grpc_health_v1.RegisterHealthServer(g, s.cfg.Health)
	reflection.Register(g)
	return g
}

// describe returns a service with the server's handlers.
func (s *Server) describe(service protoreflect.ServiceDescriptor) *grpc.ServiceDesc {
	desc := &grpc.ServiceDesc{
		ServiceName: string(service.FullName()), Metadata: service.ParentFile().Path(),
	}
	for _, m := range s.methods {
		if service.Methods().ByName(protoreflect.Name(m.name)) == nil {
			continue
		}
		desc.Streams = append(desc.Streams, grpc.StreamDesc{
			StreamName: m.name, ServerStreams: m.streams(),
			Handler: func(_ any, stream grpc.ServerStream) error { return s.serveGRPC(m, stream) },
		})
	}
	return desc
}

func (m *method) streams() bool { return m.path == "watch" || m.path == "batch" }

func (m *method) newRequest() proto.Message { return m.request.ProtoReflect().New().Interface() }

func (s *Server) serveGRPC(m *method, stream grpc.ServerStream) error {
	from, _ := peer.FromContext(stream.Context())
	follows := metadata.ValueFromIncomingContext(stream.Context(), followsKey)
	c, err := s.begin(stream.Context(), m, from, follows)
	c.client.SetAgent(func() []string {
		return metadata.ValueFromIncomingContext(stream.Context(), "user-agent")
	})
	if err == nil {
		err = c.runGRPC(stream)
	}
	e := c.end(err)
	if c.demoted {
		muxport.Dismiss(from)
	}
	if e == nil {
		return nil
	}
	// After a header, gRPC's retry policies would not apply.
	stream.SetTrailer(s.lineage.Load().metadata)
	trailers := metadata.Pairs("flotilla-code", e.Code.String(),
		"flotilla-maybe-applied", strconv.FormatBool(e.MaybeApplied))
	if e.Code == apipb.Code_CONDITION_FAILED {
		trailers.Set("flotilla-condition", strconv.Itoa(int(e.Condition)))
	}
	if e.RetryToken != "" {
		trailers.Set("flotilla-retry-token", e.RetryToken)
	}
	if e.Snapshot != 0 {
		trailers.Set("flotilla-snapshot", strconv.FormatUint(e.Snapshot, 10))
	}
	stream.SetTrailer(trailers)
	_, code := statusOf(e.Code)
	detailed, _ := status.New(code, e.Message).WithDetails(e) // fails only for invalid UTF-8
	return detailed.Err()
}

func (c *call) runGRPC(stream grpc.ServerStream) error {
	request, err := c.receive()
	if err == nil {
		err = c.noteOrigin(metadata.ValueFromIncomingContext(c.ctx, clusterKey))
	}
	if err == nil {
		err = c.noteLockCalls(metadata.ValueFromIncomingContext(c.ctx, lockCallsKey))
	}
	if err == nil {
		err = c.noteViewCalls(metadata.ValueFromIncomingContext(c.ctx, viewCallsKey))
	}
	if err != nil {
		return err
	}
	if deadline, ok := c.ctx.Deadline(); ok {
		c.limitTimeout(time.Until(deadline))
	}
	out := grpcTransport{c, stream}
	if c.m.streams() {
		c.stream = out
	}
	response, err := c.m.run(c, request)
	if err != nil || c.m.streams() {
		return err
	}
	data, err := out.encode(response)
	if err != nil {
		return err
	}
	return out.transmit(data, true)
}

// receive reserves, receives and decodes the request.
func (c *call) receive() (proto.Message, error) {
	var data []byte
	in, err := membudget.Next(c.ctx, maxRequestBytes)
	if in.Size > maxRequestBytes {
		err = membudget.ErrBodyTooLarge
	} else if err == nil {
		data, err = in.ReceiveOnly(c.ctx, c.claim)
	}
	if err != nil {
		return nil, receiveError(err)
	}
	c.charge(len(data))
	request, elements := c.m.newRequest(), membudget.CountFields(data)-1
	batch, isBatch := request.(*apipb.BatchRequest)
	if isBatch {
		elements = countBatchFields(data)
	}
	if err := c.holdElements(elements); err != nil {
		return nil, err
	}
	if err = decode(data, request); err != nil && isBatch {
		err = c.decodeEach(batch, splitProtobuf(data), decode, err)
	}
	return request, err
}

// grpcTransport implements transport.
type grpcTransport struct {
	c      *call
	stream grpc.ServerStream
}

func (grpcTransport) encode(m proto.Message) ([]byte, error) { return proto.Marshal(m) }

func (grpcTransport) join(first, second []byte) []byte { return append(first, second...) }

func (t grpcTransport) transmit(data []byte, _ bool) error {
	c, stream := t.c, t.stream
	if !c.sent {
		c.sent = true
		_ = stream.SetHeader(c.s.lineage.Load().metadata) // if it fails, so does SendMsg
	}
	c.charge(len(data))
	out := c.claim.Hold(&framecodec.Raw{Data: data})
	if c.stream != nil { // only a stream's later messages can block
		c.claim.BeginTransfer()
		defer c.claim.EndTransfer()
	}
	if err := stream.SendMsg(out); err != nil {
		return errCallerGone()
	}
	return nil
}

// errCallerGone ends a call whose response cannot be sent. Only the node's records see it.
func errCallerGone() error { return errorf(apipb.Code_UNAVAILABLE, "the caller has gone") }

// decode decodes a protobuf request strictly.
func decode(data []byte, request proto.Message) error {
	if err := proto.Unmarshal(data, request); err != nil {
		return invalidf("the request is not a valid %s: %v", proto.MessageName(request), err)
	}
	return refuseUnknown(request.ProtoReflect())
}

func refuseUnknown(m protoreflect.Message) (err error) {
	if unknown := m.GetUnknown(); len(unknown) > 0 {
		number, _, _ := protowire.ConsumeTag(unknown)
		return invalidf("%s has the unknown field %d, or one of the wrong type: upgrade the node, or leave the field unset", m.Descriptor().FullName(), number)
	}
	fields := m.Descriptor().Fields()
	for i := 0; i < fields.Len() && err == nil; i++ {
		switch f := fields.Get(i); {
		case f.Kind() != protoreflect.MessageKind || !m.Has(f):
		case f.IsList():
			for list, j := m.Get(f).List(), 0; j < list.Len() && err == nil; j++ {
				err = refuseUnknown(list.Get(j).Message())
			}
		default:
			err = refuseUnknown(m.Get(f).Message())
		}
	}
	return err
}
