package proxy

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

const kvStream = "/flotilla.KV/Stream"

// fixture is a proxy in front of a fake target node.
type fixture struct {
	proxy    *Proxy
	conn     *grpc.ClientConn // to the proxy
	stopping atomic.Bool
}

// bare starts a server that handles every method with serve, and connects to it.
func bare(t *testing.T, serve grpc.StreamHandler, opts ...grpc.ServerOption) *grpc.ClientConn {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	s := rpc.NewServer(append(opts, grpc.UnknownServiceHandler(serve), grpc.WaitForHandlers(true))...)
	ended := make(chan error, 1)
	go func() { ended <- s.Serve(ln) }()
	conn, err := rpc.Dial(ln.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = conn.Close()
		s.Stop()
		if err := <-ended; err != nil {
			t.Error(err)
		}
	})
	return conn
}

func noIdentity(ctx context.Context) context.Context { return ctx }

func newFixture(t *testing.T, serve func(grpc.ServerStream) error) *fixture {
	t.Helper()
	target := bare(t, func(_ any, s grpc.ServerStream) error { return serve(s) })
	p := &fixture{}
	p.proxy = New(2, func(n ids.NodeID) (grpc.ClientConnInterface, error) {
		if n != 1 {
			return nil, rpc.ErrUnknownNode
		}
		return target, nil
	}, p.stopping.Load, noIdentity, membudget.New(1<<30))
	p.conn = bare(t, func(any, grpc.ServerStream) error { return errors.New("served here") },
		grpc.StreamInterceptor(p.proxy.Intercept))
	t.Cleanup(p.proxy.pumps.Wait)
	return p
}

// open opens a stream to the proxy, with the given metadata.
func (p *fixture) open(t *testing.T, ctx context.Context, pairs ...string) grpc.ClientStream {
	t.Helper()
	s, err := p.conn.NewStream(metadata.AppendToOutgoingContext(ctx, pairs...),
		&grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, kvStream)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func echo(s grpc.ServerStream) error {
	for {
		var in framecodec.Raw
		if err := s.RecvMsg(&in); err != nil {
			if errors.Is(err, io.EOF) {
				return s.SendMsg(&framecodec.Raw{Data: []byte("bye")})
			}
			return err
		}
		if err := s.SendMsg(&framecodec.Raw{Data: in.Data}); err != nil {
			return err
		}
	}
}

func TestFramesAreForwardedUnchanged(t *testing.T) {
	t.Parallel()
	p := newFixture(t, echo)
	s := p.open(t, t.Context(), toKey, "1")
	sizes := []int{0, 1, 1000, 5000, 100_000, 3 << 20, 10, 70_000, 0}
	go func() {
		for i, size := range sizes {
			data := bytes.Repeat([]byte{byte(i + 1)}, size)
			if err := s.SendMsg(&framecodec.Raw{Data: data}); err != nil {
				t.Error(err)
			}
		}
		if err := s.CloseSend(); err != nil {
			t.Error(err)
		}
	}()
	for i, size := range sizes {
		var got framecodec.Raw
		if err := s.RecvMsg(&got); err != nil {
			t.Fatal(err)
		}
		if !bytes.Equal(got.Data, bytes.Repeat([]byte{byte(i + 1)}, size)) {
			t.Fatalf("frame %d of %d bytes came back with %d, or changed", i, size, len(got.Data))
		}
	}
	var last framecodec.Raw
	if err := s.RecvMsg(&last); err != nil || string(last.Data) != "bye" {
		t.Errorf("after the client closed its side: %q, %v", last.Data, err)
	}
	if err := s.RecvMsg(&last); !errors.Is(err, io.EOF) {
		t.Errorf("at the end: %v", err)
	}
	if p.proxy.streams.Load() != 1 || p.proxy.frames.Load() != uint64(2*len(sizes)+1) {
		t.Errorf("%d streams and %d frames", p.proxy.streams.Load(), p.proxy.frames.Load())
	}
}

func TestTheClientGetsTheTargetsStatus(t *testing.T) {
	t.Parallel()
	p := newFixture(t, func(s grpc.ServerStream) error {
		md, _ := metadata.FromIncomingContext(s.Context())
		if md.Get(viaKey)[0] != "2" || md.Get(toKey)[0] != "1" {
			t.Errorf("the target received metadata %v", md)
		}
		return status.Error(codes.DataLoss, "the reason")
	})
	for _, c := range []struct {
		pairs []string
		code  codes.Code
		via   int
	}{
		{[]string{toKey, "1"}, codes.DataLoss, 1},
		{[]string{toKey, "2"}, codes.Unknown, 0}, // the proxy itself
		{nil, codes.Unknown, 0},
		{[]string{toKey, "3"}, codes.Unavailable, 1},
		{[]string{toKey, "one"}, codes.InvalidArgument, 0},
		{[]string{toKey, "1", viaKey, "3"}, codes.FailedPrecondition, 0}, // already forwarded
	} {
		s := p.open(t, t.Context(), c.pairs...)
		err := s.RecvMsg(&framecodec.Raw{})
		header, _ := s.Header()
		if status.Code(err) != c.code || len(header.Get(viaKey)) != c.via {
			t.Errorf("%v: %v, with %v", c.pairs, err, header)
		}
	}
	p.stopping.Store(true)
	if err := p.open(t, t.Context(), toKey, "1").RecvMsg(&framecodec.Raw{}); status.Code(err) !=
		codes.Unavailable {
		t.Errorf("a stopping node: %v", err)
	}
}

func TestBothHalvesOfAStreamEndTogether(t *testing.T) {
	t.Parallel()
	ended := make(chan struct{})
	p := newFixture(t, func(s grpc.ServerStream) error {
		defer close(ended)
		_ = s.SendMsg(&framecodec.Raw{Data: []byte("hello")})
		<-s.Context().Done()
		return nil
	})
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	if err := p.open(t, ctx, toKey, "1").RecvMsg(&framecodec.Raw{}); err != nil {
		t.Fatal(err)
	}
	cancel()
	<-ended
}

// The sender cannot get ahead of the client by more than the flow control windows of two
// connections.
func TestASlowReaderCausesBackpressure(t *testing.T) {
	t.Parallel()
	const frames, size, limit = 300, 256 << 10, 16 << 20
	var sent atomic.Int64
	p := newFixture(t, func(s grpc.ServerStream) error {
		for range frames {
			if err := s.SendMsg(&framecodec.Raw{Data: make([]byte, size)}); err != nil {
				return err
			}
			sent.Add(1)
		}
		return nil
	})
	s := p.open(t, t.Context(), toKey, "1")
	for read := range int64(frames) {
		if ahead := (sent.Load() - read) * size; ahead > limit {
			t.Fatalf("%d bytes are buffered for the client", ahead)
		}
		if err := s.RecvMsg(&framecodec.Raw{}); err != nil {
			t.Fatal(err)
		}
	}
}

func TestTheStreamsToOneNodeAreBounded(t *testing.T) {
	t.Parallel()
	r := New(2, nil, func() bool { return false }, noIdentity, membudget.New(1<<30))
	for range maxStreams {
		if err := r.enter(1); err != nil {
			t.Fatal(err)
		}
	}
	if err := r.enter(1); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("a stream beyond the limit: %v", err)
	}
	if err := r.enter(3); err != nil {
		t.Errorf("to another node: %v", err)
	}
	r.leave(1)
	if err := r.enter(1); err != nil {
		t.Errorf("after a stream ended: %v", err)
	}
}
