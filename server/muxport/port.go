// Package muxport serves gRPC and HTTP on one port, with or without TLS, for the etcd API and the
// public API. The first bytes of a connection identify its protocol. An HTTP/2 connection may carry
// both kinds of request, in any order.
//
// # Limits
//
//   - Headers of an HTTP/2 request that is a connection's first, or follows a first gRPC call: 256
//     KiB, as sent plus as decoded. The connection is closed.
//   - Unread requests on an HTTP/2 connection that began with an HTTP request: 1 MiB each and 4 MiB
//     in all, plus up to 32 KiB for each gRPC call. The client waits, so four stalled streams stop
//     the connection's other uploads.
//   - Unread HTTP uploads on a connection that began with a gRPC call: gRPC's window for a call
//     each, and 16 MiB in all. The client waits.
//   - Responses that wait for the client's connection window, once an HTTP request has followed a
//     first gRPC call: 1 MiB each for gRPC and HTTP. All of that protocol's responses wait for the
//     window. Below the limit, gRPC's headers wait behind another call's trailers, and its SETTINGS
//     acknowledgements behind its data, but not behind HTTP's: a client that lowers its stream
//     window then may get more than that. Pings are always answered.
package muxport

import (
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/flotilla-kv/flotilla/internal/activity"
)

const (
	// idleTimeout applies to HTTP/1. An HTTP/2 connection may be that of a gRPC channel, which
	// would reconnect at once. TCP keep-alives detect a client that is gone.
	idleTimeout = 2 * time.Minute
	// drainGrace lets in-flight messages arrive between the steps of a drain.
	drainGrace = 100 * time.Millisecond
	// dismissGrace lets the calls of a dismissed connection send their errors.
	dismissGrace = 500 * time.Millisecond
)

// Port describes what a port serves.
type Port struct {
	GRPC *grpc.Server
	// OverHTTP serves the gRPC calls on a connection that began with an HTTP request. It must
	// not use GRPC, because GracefulStop aborts such calls.
	OverHTTP http.Handler
	HTTP     http.Handler
	// MaxStreams limits the concurrent requests of an HTTP/2 connection to HTTP.
	MaxStreams int
	// CallWindow is GRPC's window for a stream, which saves the first request a round trip.
	CallWindow int32
	TLS        *tls.Config // for HTTPS; nil disables it
	// TLSOnly refuses HTTP in plaintext, for a port whose handlers would not.
	TLSOnly bool
	Logger  *slog.Logger

	Activity *activity.Recorder
	// GRPCProtocol and HTTPProtocol label the clients in Activity.
	GRPCProtocol, HTTPProtocol string
	// Connect, if set, creates the Addr.State of a connection, and a function that releases it.
	Connect func(net.Conn) (state any, closed func())

	// Drain is closed to start a graceful stop, which lasts for at most DrainTimeout.
	Drain        <-chan struct{}
	DrainTimeout time.Duration
	// StopStreams ends the calls that never finish, with an error that clients retry.
	StopStreams func()
	// Stopping, if set, is called before the remaining connections are closed.
	Stopping func()
}

// Serve serves ln until ctx ends or a drain completes.
func (p *Port) Serve(ctx context.Context, ln net.Listener) error {
	d := &connMux{
		Port: p, ln: ln, grpc: NewListener(ln.Addr()),
		http1: NewListener(ln.Addr()), http2: NewListener(ln.Addr()), mixed: NewListener(ln.Addr()),
	}
	defer d.running.Wait()
	s := &servers{
		http1: p.newHTTP(), http2: p.newHTTP2(httpConnWindow, httpWindow),
		mixed: p.newHTTP2(mixedWindow, mixedWindow),
	}
	defer s.mixedConns.Wait()
	mixing, closeMixed := context.WithCancel(context.WithoutCancel(ctx))
	defer closeMixed()
	d.startMixed = func(m *mixedConn, unread []byte) {
		s.mixedConns.Go(func() { m.run(mixing, d.mixed, unread) })
	}
	group, ctx := errgroup.WithContext(ctx)
	var closing atomic.Bool
	serve := func(f func() error) {
		group.Go(func() error {
			if err := f(); !closing.Load() {
				return err
			}
			return nil
		})
	}
	serve(func() error { return s.http1.Serve(d.http1) })
	serve(func() error { return s.http2.Serve(d.http2) })
	serve(func() error { return s.mixed.Serve(d.mixed) })
	serve(func() error { return p.GRPC.Serve(d.grpc) })
	sniffing, stopSniffing := context.WithCancel(ctx)
	defer stopSniffing()
	serve(func() error { return d.run(sniffing) })

	select {
	case <-ctx.Done():
	case <-p.Drain:
	}
	closing.Store(true)
	_ = ln.Close()
	var draining sync.WaitGroup
	if ctx.Err() == nil {
		p.drain(ctx, s, &draining, stopSniffing)
	}
	stopSniffing()
	if p.Stopping != nil {
		p.Stopping()
	}
	closeMixed()
	_, _, _ = s.http1.Close(), s.http2.Close(), s.mixed.Close()
	p.GRPC.Stop()
	draining.Wait()
	return group.Wait()
}

// servers holds the HTTP servers of a port, which are named after their listeners in connMux.
type servers struct {
	http1, http2, mixed *http.Server
	mixedConns          sync.WaitGroup
}

func (p *Port) newHTTP() *http.Server {
	return &http.Server{
		Handler: http.HandlerFunc(p.route), ReadHeaderTimeout: sniffTimeout,
		IdleTimeout: idleTimeout,
		ErrorLog:    slog.NewLogLogger(p.Logger.Handler(), slog.LevelDebug),
	}
}

// newHTTP2 returns a server for decrypted connections.
func (p *Port) newHTTP2(connWindow, streamWindow int) *http.Server {
	s := p.newHTTP()
	s.IdleTimeout, s.Protocols = 0, new(http.Protocols)
	s.Protocols.SetUnencryptedHTTP2(true)
	s.HTTP2 = &http.HTTP2Config{
		MaxConcurrentStreams: p.MaxStreams, MaxReadFrameSize: defaultFrameBytes,
		MaxReceiveBufferPerConnection: connWindow, MaxReceiveBufferPerStream: streamWindow,
	}
	return s
}

// drain moves clients to other nodes without failing any call. The listener is already closed.
//
// GOAWAY makes a client send new calls elsewhere, and lets those in progress finish. Streams must
// be stopped after GOAWAY, or a client would reopen them on the same connection.
func (p *Port) drain(
	ctx context.Context, s *servers, draining *sync.WaitGroup, stopSniffing func(),
) {
	ctx, cancel := context.WithTimeout(ctx, p.DrainTimeout)
	defer cancel()
	grace := func() {
		select {
		case <-time.After(drainGrace):
		case <-ctx.Done():
		}
	}
	grace() // let newly accepted connections send their first request
	stopSniffing()
	draining.Go(func() {
		grace()
		p.StopStreams()
	})
	stopped := make(chan struct{})
	draining.Go(func() {
		defer close(stopped)
		var web sync.WaitGroup
		defer web.Wait()
		// These fail if ctx ends; the caller then closes the connections.
		web.Go(func() { _ = s.http1.Shutdown(ctx) })
		web.Go(func() { _ = s.http2.Shutdown(ctx) })
		p.GRPC.GracefulStop() // returns no later than Stop
		s.mixedConns.Wait()   // gRPC's GOAWAY has drained their HTTP requests too
	})
	select {
	case <-stopped:
	case <-ctx.Done():
	}
}

func (p *Port) route(w http.ResponseWriter, r *http.Request) {
	if r.ProtoMajor == 2 && r.TLS == nil {
		r.TLS = r.Context().Value(http.LocalAddrContextKey).(*Addr).tls
	}
	if r.ProtoMajor == 2 && isGRPC(r.Header.Get("Content-Type")) {
		p.OverHTTP.ServeHTTP(w, r)
		return
	}
	p.HTTP.ServeHTTP(w, r)
}

// Addr is the local address of a client's connection. Both gRPC and HTTP pass that address to
// handlers, which thus find the connection's state without a lookup.
type Addr struct {
	net.Addr
	tls *tls.ConnectionState // set if the HTTP server cannot see the encryption

	conn      net.Conn
	dismissed atomic.Bool

	Client *activity.Client
	State  any // see Port.Connect
}

// Unwrap returns the address that the listener gave to the connection.
func (a *Addr) Unwrap() net.Addr { return a.Addr }

// Dismiss closes a client's connection shortly, so that the client looks up the cluster's name
// again. gRPC clients keep a connection whatever its calls return, and the gRPC server cannot send
// GOAWAY on just one. Dismiss ignores a peer that is nil, or not from a Port.
func Dismiss(p *peer.Peer) {
	if p == nil {
		return
	}
	if a, ok := p.LocalAddr.(*Addr); ok && !a.dismissed.Swap(true) {
		time.AfterFunc(dismissGrace, func() { _ = a.conn.Close() })
	}
}

// PeerOf describes the client of an HTTP request as gRPC would.
func PeerOf(r *http.Request) *peer.Peer {
	p := &peer.Peer{Addr: httpAddr(r.RemoteAddr)}
	p.LocalAddr, _ = r.Context().Value(http.LocalAddrContextKey).(net.Addr)
	if r.TLS != nil {
		p.AuthInfo = credentials.TLSInfo{State: *r.TLS}
	}
	return p
}

// httpAddr is the address of an HTTP client.
type httpAddr string

// Network implements net.Addr.
func (httpAddr) Network() string { return "tcp" }

// String implements net.Addr.
func (a httpAddr) String() string { return string(a) }
