package clienttest

import (
	"errors"
	"fmt"
	"io"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// streamService describes the batch stream, whose messages are raw frames.
func streamService() *grpc.ServiceDesc {
	return &grpc.ServiceDesc{
		ServiceName: "flotilla.KV",
		HandlerType: (*any)(nil),
		Streams: []grpc.StreamDesc{{
			StreamName: "Stream", ServerStreams: true, ClientStreams: true,
			Handler: func(srv any, stream grpc.ServerStream) error {
				return srv.(*node).serve(stream)
			},
		}},
	}
}

// refuseMillis is the retry delay sent with a Refuse response.
const refuseMillis = 200

var errCut = errors.New("the stream was cut")

func (n *node) descriptor() *metapb.NodeDescriptor {
	return &metapb.NodeDescriptor{
		NodeId: uint64(n.id), Address: n.addr, StoreId: uint64(n.id),
		NewestVersion: uint64(version.Newest),
	}
}

// stream is the server side of a client's stream.
type stream struct {
	grpc.ServerStream
	node *node
	over chan struct{}
	// greeted is closed after the handshake of a batch stream.
	greeted chan struct{}

	mu          sync.Mutex      // guards SendMsg and the following
	unconfirmed []chan struct{} // see announceTime
}

// serve performs the handshake on a new stream, and then serves its requests.
func (n *node) serve(s grpc.ServerStream) error {
	st := &stream{ServerStream: s, node: n, over: make(chan struct{})}
	st.greeted = make(chan struct{})
	defer close(st.over)
	n.server.mu.Lock()
	n.streams[st] = true
	late := n.leaving
	n.server.mu.Unlock()
	defer func() {
		n.server.mu.Lock()
		defer n.server.mu.Unlock()
		delete(n.streams, st)
	}()
	if late {
		return status.Error(codes.Unavailable, "the node is stopping")
	}
	if err := st.handshake(); err != nil {
		return err
	}
	close(st.greeted)
	return st.serve()
}

// handshake exchanges hello frames.
func (st *stream) handshake() error {
	n := st.node
	f, err := receive(st)
	if err != nil {
		return err
	}
	var theirs metapb.Hello
	if f.Kind != kv.FrameHello || proto.Unmarshal(f.Hello, &theirs) != nil {
		return errors.New("the stream did not open with a hello")
	}
	if to := theirs.GetToNodeId(); to != 0 && to != uint64(n.id) {
		return fmt.Errorf("this is node %v, not n%d", n.id, to)
	}
	hello, err := proto.Marshal(&metapb.Hello{
		ProtocolMin: 1, ProtocolMax: 1, ClusterId: ClusterID, NodeId: uint64(n.id), Life: 1,
		ClusterVersion: uint64(version.Newest),
	})
	if err != nil {
		return err
	}
	return st.send(&kv.Frame{Kind: kv.FrameHello, Hello: hello})
}

// serve responds to requests until the client closes its side of the stream.
func (st *stream) serve() error {
	for {
		f, err := receive(st)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		st.node.observe(f.Stamp)
		answers := &kv.Frame{Kind: kv.FrameResponses}
		for i := range f.Requests {
			if f.Requests[i].ID == 0 {
				st.confirmTime()
				continue
			}
			r, err := st.node.respond(&f.Requests[i])
			if err != nil {
				return err
			}
			if r != nil {
				answers.Responses = append(answers.Responses, *r)
			}
		}
		if err := st.send(answers); err != nil {
			return err
		}
	}
}

// observe applies a frame's clock stamp to every range that the node leads.
func (n *node) observe(stamp hlc.Timestamp) {
	s := n.server
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range s.mu.cluster.Ranges {
		if r.Leader == n.id {
			r.Clock = max(r.Clock, stamp)
		}
	}
}

// respond serves, drops or refuses a request, as chosen by the function passed to Server.Fates.
func (n *node) respond(r *kv.Request) (*kv.Response, error) {
	s := n.server
	s.mu.Lock()
	defer s.mu.Unlock()
	fate := Serve
	if s.mu.fate != nil {
		fate = s.mu.fate(int(n.id), r)
	}
	switch fate {
	case Ignore:
		return nil, nil
	case CutBefore:
		return nil, errCut
	case Refuse:
		return &kv.Response{
			ID: r.ID, Code: kv.CodeUnavailable, RetryAfterMillis: refuseMillis,
			Message: "refused by the test",
		}, nil
	}
	s.tickLocked()
	answer := s.mu.cluster.Handle(n.id, r)
	if !r.Verb.Reads() {
		s.notifyLocked()
	}
	if r.Verb == kv.VerbLock {
		s.lockedLocked()
	}
	switch fate {
	case LoseAnswer:
		return nil, nil
	case CutAfter:
		return nil, errCut
	}
	return answer, nil
}

// send stamps a frame with the cluster's highest timestamp and sends it.
func (st *stream) send(f *kv.Frame) error {
	s := st.node.server
	s.mu.Lock()
	f.Stamp = s.present()
	for _, r := range s.mu.cluster.Ranges {
		f.Stamp = max(f.Stamp, r.Clock)
	}
	f.Stamp = s.mu.cluster.Stamp(st.node.id, f.Stamp)
	s.mu.Unlock()
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.SendMsg(&framecodec.Raw{Data: f.AppendTo(make([]byte, 0, f.Size()))})
}

func receive(stream grpc.ServerStream) (*kv.Frame, error) {
	var raw framecodec.Raw
	if err := stream.RecvMsg(&raw); err != nil {
		return nil, err
	}
	f := &kv.Frame{}
	return f, kv.DecodeFrame(raw.Data, f)
}
