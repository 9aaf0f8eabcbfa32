package rpc

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"

	"go.etcd.io/raft/v3"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// PeerService is the gRPC service for streams between nodes.
const PeerService = "flotilla.Peer"

const (
	messagesMethod = "/" + PeerService + "/Messages"
	snapshotMethod = "/" + PeerService + "/Snapshot"
)

func messagesStream() grpc.StreamDesc {
	return grpc.StreamDesc{
		StreamName: "Messages", ServerStreams: true, ClientStreams: true,
		Handler: func(srv any, s grpc.ServerStream) error {
			return srv.(peerService).serveMessages(s)
		},
	}
}

func snapshotStream() grpc.StreamDesc {
	return grpc.StreamDesc{
		StreamName: "Snapshot", ServerStreams: true, ClientStreams: true,
		Handler: func(srv any, s grpc.ServerStream) error {
			return srv.(peerService).serveSnapshot(s)
		},
	}
}

// peerService is the handler type that gRPC checks on registration.
type peerService interface {
	serveMessages(s grpc.ServerStream) error
	serveSnapshot(s grpc.ServerStream) error
}

// Register adds the raft and snapshot stream services to a server.
func (t *Transport) Register(s grpc.ServiceRegistrar) {
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: PeerService,
		HandlerType: (*peerService)(nil),
		Streams:     []grpc.StreamDesc{messagesStream(), snapshotStream()},
	}, t)
}

// rawStream is the common subset of client and server streams.
type rawStream interface {
	SendMsg(m any) error
	RecvMsg(m any) error
}

// protoFrame returns a complete frame with a protobuf payload.
func (t *Transport) protoFrame(k kind, m proto.Message) ([]byte, error) {
	buf, err := proto.MarshalOptions{}.MarshalAppend(beginFrame(nil, k, t.cfg.Self), m)
	if err != nil {
		return nil, fmt.Errorf("encode %T: %w", m, err)
	}
	return endFrame(buf, t.cfg.Clock.Peek()), nil
}

// receive reads and validates one frame, and adopts its stamp. For kindMessages frames, the Raft
// host adopts the stamp instead, because it must drop the whole frame if that fails.
func (t *Transport) receive(s rawStream) (envelope, error) {
	env, err := t.read(s)
	if err == nil && env.kind != kindMessages {
		err = t.adopt(env)
	}
	if err != nil {
		return envelope{}, err
	}
	return env, nil
}

// read reads and validates one frame without adopting its stamp.
func (t *Transport) read(s rawStream) (envelope, error) {
	var in framecodec.Raw
	if err := s.RecvMsg(&in); err != nil {
		return envelope{}, err
	}
	t.metrics.framesIn.Add(1)
	t.metrics.bytesIn.Add(uint64(len(in.Data)))
	env, err := openFrame(in.Data)
	if err != nil {
		t.metrics.rejected.Add(1)
		return envelope{}, fmt.Errorf("receive frame: %w", err)
	}
	return env, nil
}

// adopt advances the clock to a frame's timestamp. On error the frame must be dropped, because its
// contents may depend on requests that the sender served up to that timestamp.
func (t *Transport) adopt(env envelope) error {
	if canary.On(canary.StampsIgnored) {
		return nil
	}
	if err := t.cfg.Clock.Update(env.stamp); err != nil {
		t.metrics.rejected.Add(1)
		t.cfg.Refused(env.stamp)
		if canary.On(canary.StampRefusedStepped) {
			return nil
		}
		return fmt.Errorf("receive frame: %w", err)
	}
	return nil
}

func (t *Transport) receiveProto(s rawStream, want kind, m proto.Message) error {
	env, err := t.receive(s)
	if err != nil {
		return err
	}
	if env.kind != want {
		return fmt.Errorf("%w: got frame kind %d, want %d", errCorrupt, env.kind, want)
	}
	if err := proto.Unmarshal(env.payload, m); err != nil {
		return fmt.Errorf("decode %T: %w", m, err)
	}
	return nil
}

// accept exchanges hellos on an inbound stream. superseded reports whether a later incarnation of
// the caller has connected since, in which case the caller is dead and its late frames must be
// dropped.
func (t *Transport) accept(
	s grpc.ServerStream,
) (from ids.NodeID, superseded func() bool, err error) {
	h := &metapb.Hello{}
	if err := t.receiveProto(s, kindHello, h); err != nil {
		return 0, nil, status.Error(codes.InvalidArgument, err.Error())
	}
	from = ids.NodeID(h.GetNodeId())
	if to := ids.NodeID(h.GetToNodeId()); to != t.cfg.Self {
		return 0, nil, refusal.Misaddressed(t.cfg.Self,
			fmt.Sprintf("stream is addressed to %v, whose address has changed", to))
	}
	if from == 0 || from == t.cfg.Self {
		return 0, nil, status.Errorf(codes.FailedPrecondition,
			"invalid caller ID %v in a hello to %v", from, t.cfg.Self)
	}
	if err := t.handleHello(h); err != nil {
		t.cfg.Logger.Warn("refused a stream", "node", from, "error", err)
		return 0, nil, rejection(err)
	}
	newest := t.supersede(from, h.GetLife())
	frame, err := t.protoFrame(kindHello, t.hello(from))
	if err != nil {
		return 0, nil, status.Error(codes.Internal, err.Error())
	}
	incarnation := h.GetLife()
	superseded = func() bool { return newest.Load() > incarnation }
	return from, superseded, s.SendMsg(&framecodec.Raw{Data: frame})
}

// supersede records a peer's incarnation, so that frames from earlier ones are dropped.
func (t *Transport) supersede(n ids.NodeID, incarnation uint64) *atomic.Uint64 {
	newest := t.incarnation(n)
	for old := newest.Load(); old < incarnation; old = newest.Load() {
		if newest.CompareAndSwap(old, incarnation) {
			t.redialNow(n)
			break
		}
	}
	return newest
}

func (t *Transport) incarnation(n ids.NodeID) *atomic.Uint64 {
	t.mu.Lock()
	defer t.mu.Unlock()
	l, ok := t.incarnations[n]
	if !ok {
		l = new(atomic.Uint64)
		t.incarnations[n] = l
	}
	return l
}

// keepAlive sends a keep-alive once a second, regardless of traffic in the other direction.
func (t *Transport) keepAlive(ctx context.Context, send func(frame []byte) error) {
	for {
		t.cfg.Pause(ctx, keepAliveInterval)
		if ctx.Err() != nil {
			return
		}
		frame := endFrame(beginFrame(nil, kindKeepAlive, t.cfg.Self), t.cfg.Clock.Peek())
		if send(frame) != nil {
			return
		}
	}
}

// serveMessages receives one peer's Raft messages.
func (t *Transport) serveMessages(s grpc.ServerStream) error {
	from, superseded, err := t.accept(s)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(s.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	wg.Go(func() {
		t.reportPositions(ctx, func(f []byte) error { return s.SendMsg(&framecodec.Raw{Data: f}) })
	})
	for {
		env, err := t.receive(s)
		if err != nil {
			return err
		}
		if env.kind != kindMessages && env.kind != kindHello || env.from != from {
			return status.Errorf(codes.InvalidArgument,
				"unexpected frame of kind %d from %v on the stream from %v", env.kind, env.from, from)
		}
		if superseded() {
			return status.Errorf(codes.Aborted, "%v has restarted since it opened this stream", from)
		}
		if env.kind == kindHello {
			if err := t.handleSecondHello(from, env.payload); err != nil {
				return err
			}
			continue
		}
		msgs, err := decodeMessages(env.payload)
		if err != nil {
			t.metrics.rejected.Add(1)
			return status.Error(codes.DataLoss, err.Error())
		}
		msgs = dropLocal(msgs)
		t.metrics.messagesIn.Add(uint64(len(msgs)))
		t.cfg.Receive(multiraft.Frame{From: from, Stamp: env.stamp, Messages: msgs})
	}
}

// dropLocal removes messages that a peer must not send. RawNode would treat node-local message
// types as if this node had generated them, and raft.IsLocalMsg does not cover MsgForgetLeader.
// Proposals are never forwarded, because a write is valid only on the node, and in the term, in
// which it was evaluated.
func dropLocal(msgs []multiraft.Message) []multiraft.Message {
	kept := msgs[:0]
	for _, m := range msgs {
		if m.Raft != nil {
			t := m.Raft.GetType()
			if raft.IsLocalMsg(t) || t == raftpb.MsgForgetLeader || t == raftpb.MsgProp {
				continue
			}
		}
		kept = append(kept, m)
	}
	clear(msgs[len(kept):])
	return kept
}
