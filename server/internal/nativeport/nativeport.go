// Package nativeport serves a node's gRPC port with two flow-control windows.
//
// A stream carries one window per round trip, so a long link needs a large one. But gRPC fills a
// window whether or not the node has memory for it, and large windows for hundreds of clients would
// exhaust a small node. Other nodes therefore always get the large window, and so do as many
// clients as the memory allows.
//
// gRPC has one window per server. The port runs two servers with the same services, and chooses
// between them by the window that the caller offers in its first HTTP/2 frame.
package nativeport

import (
	"bytes"
	"io"
	"net"
	"slices"
	"sync"

	"golang.org/x/net/http2"
	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/server/muxport"
)

const (
	// clientWindow is what the Go client offers. A proxy offers less, since it has many streams.
	clientWindow = rpc.NodeWindow - 1
	// clientShare divides the memory budget, to give the sum of the clients' large windows.
	clientShare = 2
	// maxSettingsBytes is HTTP/2's limit for a frame that is sent before the peer's settings.
	maxSettingsBytes = 16 << 10
)

// Server is used like a grpc.Server.
type Server struct {
	narrow, wide *grpc.Server
	handover     *muxport.Listener   // of wide
	clients      *semaphore.Weighted // their windows in wide
}

// New returns a server. newServer must let its options override its own credentials and window.
func New(
	memory *membudget.Budget, creds credentials.TransportCredentials,
	newServer func(...grpc.ServerOption) *grpc.Server, opts ...grpc.ServerOption,
) *Server {
	s := &Server{
		handover: muxport.NewListener(&net.UnixAddr{Name: "wide"}),
		clients:  semaphore.NewWeighted(int64(memory.Stats().Limit / clientShare)),
	}
	withWindow := func(window int32) *grpc.Server {
		return newServer(append(slices.Clone(opts),
			grpc.Creds(router{creds, s}), grpc.StaticStreamWindowSize(window))...)
	}
	s.narrow, s.wide = withWindow(memory.NativeWindow()), withWindow(rpc.NodeWindow)
	return s
}

// RegisterService implements grpc.ServiceRegistrar.
func (s *Server) RegisterService(desc *grpc.ServiceDesc, impl any) {
	s.narrow.RegisterService(desc, impl)
	s.wide.RegisterService(desc, impl)
}

// Serve serves ln until the server is stopped, or ln fails.
func (s *Server) Serve(ln net.Listener) error {
	var wide sync.WaitGroup
	defer wide.Wait()
	defer s.handover.Close()
	wide.Go(func() { _ = s.wide.Serve(s.handover) }) // fails only when its listener is closed
	return s.narrow.Serve(ln)
}

// Stop closes all connections.
func (s *Server) Stop() { s.onBoth((*grpc.Server).Stop) }

// GracefulStop closes each connection once its calls have ended.
func (s *Server) GracefulStop() { s.onBoth((*grpc.Server).GracefulStop) }

// onBoth runs concurrently, because a handler of one server may wait for a handler of the other.
func (s *Server) onBoth(f func(*grpc.Server)) {
	var wide sync.WaitGroup
	wide.Go(func() { f(s.wide) })
	f(s.narrow)
	wide.Wait()
}

// router chooses a server during the handshake, where gRPC applies its timeout.
type router struct {
	credentials.TransportCredentials
	s *Server
}

// ServerHandshake implements credentials.TransportCredentials.
func (r router) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if c, handedOver := raw.(*conn); handedOver {
		return c, c.info, nil
	}
	secure, info, err := r.TransportCredentials.ServerHandshake(raw)
	if err != nil {
		return nil, nil, err
	}
	c := &conn{Conn: secure, info: info, release: func() {}}
	switch offered, err := offeredWindow(io.TeeReader(secure, &c.unread)); {
	case err != nil:
		_ = secure.Close()
		return nil, nil, err
	case offered == rpc.NodeWindow:
	case offered >= clientWindow && r.s.clients.TryAcquire(clientWindow):
		c.release = sync.OnceFunc(func() { r.s.clients.Release(clientWindow) })
	default:
		return c, info, nil
	}
	r.s.handover.Deliver(c)
	return nil, nil, credentials.ErrConnDispatched
}

// offeredWindow reads the preface and settings, which a client sends without waiting for the server
// (RFC 9113, section 3.4). It returns 0 if they have no window, or are for gRPC to reject.
func offeredWindow(r io.Reader) (window uint32, _ error) {
	preface := make([]byte, len(http2.ClientPreface))
	if _, err := io.ReadFull(r, preface); err != nil || string(preface) != http2.ClientPreface {
		return 0, err
	}
	frames := http2.NewFramer(nil, r)
	frames.SetMaxReadFrameSize(maxSettingsBytes)
	frame, err := frames.ReadFrame()
	if settings, ok := frame.(*http2.SettingsFrame); ok {
		window, _ = settings.Value(http2.SettingInitialWindowSize)
	}
	return window, err
}

// conn replays the bytes that the router has read.
type conn struct {
	net.Conn
	unread  bytes.Buffer
	info    credentials.AuthInfo
	release func()
}

func (c *conn) Read(b []byte) (int, error) {
	if c.unread.Len() > 0 {
		return c.unread.Read(b)
	}
	return c.Conn.Read(b)
}

func (c *conn) Close() error {
	c.release()
	return c.Conn.Close()
}
