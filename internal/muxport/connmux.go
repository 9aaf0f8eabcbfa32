package muxport

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/internal/certs"
)

const (
	preface      = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
	tlsHandshake = 0x16
	sniffTimeout = 10 * time.Second

	httpsRequired = "HTTP/1.0 400 Bad Request\r\nContent-Length: 37\r\n\r\nthis port requires TLS: use https://\n"
	// refusalTime is how long a refused connection stays open for its client to read the reason.
	refusalTime = time.Second
)

// connMux routes each connection to the gRPC server or the HTTP server.
type connMux struct {
	*Port
	ln         net.Listener
	grpc, http *Listener
	running    sync.WaitGroup
}

// run accepts connections until the listener fails or is closed. The listener limits their number,
// and retries after transient errors. Connections that have sent nothing when ctx ends are closed.
func (d *connMux) run(ctx context.Context) error {
	for {
		c, err := d.ln.Accept()
		if err != nil {
			return err
		}
		d.running.Go(func() { d.dispatch(ctx, c) })
	}
}

func (d *connMux) dispatch(ctx context.Context, c net.Conn) {
	keep := context.AfterFunc(ctx, func() { _ = c.Close() })
	defer keep()
	r := bufio.NewReaderSize(c, len(preface))
	_ = c.SetReadDeadline(time.Now().Add(sniffTimeout))
	first, err := r.Peek(len("PRI"))
	if err != nil {
		_ = c.Close()
		return
	}
	begun := &sniffedConn{Conn: c, r: r, local: Addr{Addr: c.LocalAddr()}}
	secure, http := first[0] == tlsHandshake, string(first) != preface[:len(first)]
	if !secure && http && d.TLSOnly { // gRPC's credentials refuse the other plaintext connections
		_, _ = io.WriteString(c, httpsRequired)
		closeAfterRefusal(c)
		return
	}
	var offered []string
	if secure {
		offered = begun.offeredProtocols()
		http = d.TLS != nil && slices.Contains(offered, "http/1.1")
	}
	if d.TLS != nil && slices.Equal(offered, []string{"h2"}) {
		conn := certs.Accept(begun, d.TLS)
		_ = conn.Handshake() // conn keeps the result
		if keep() {
			d.dispatchHTTP2(ctx, c, conn)
		}
		return
	}
	if !keep() {
		return
	}
	d.register(c, begun, http)
	switch {
	case !http:
		d.grpc.Deliver(begun)
	case secure:
		d.http.Deliver(certs.Accept(begun, d.TLS))
	default:
		d.http.Deliver(begun)
	}
}

// dispatchHTTP2 routes a connection by its first request, after its TLS handshake.
func (d *connMux) dispatchHTTP2(ctx context.Context, raw net.Conn, conn *tls.Conn) {
	state := conn.ConnectionState()
	if !state.HandshakeComplete { // gRPC's credentials log the reason
		d.grpc.Deliver(&certs.Accepted{Conn: conn.NetConn(), TLS: conn})
		return
	}
	sniffed, err := sniffHTTP2(ctx, conn, d.MaxStreams)
	if err != nil {
		closeAfterRefusal(conn)
		return
	}
	begun := &sniffedConn{Conn: sniffed, r: sniffed}
	d.register(raw, begun, !sniffed.grpc)
	if sniffed.grpc {
		d.grpc.Deliver(&certs.Accepted{Conn: begun, TLS: conn})
		return
	}
	begun.local.tls = &state
	d.http.Deliver(begun)
}

// register prepares a connection for its server, and records its client until c is closed.
func (d *connMux) register(raw net.Conn, c *sniffedConn, http bool) {
	_ = raw.SetDeadline(time.Time{})
	origin := activity.Origin{Protocol: d.GRPCProtocol, Address: raw.RemoteAddr().String()}
	if http {
		origin.Protocol = d.HTTPProtocol
	}
	c.local = Addr{Addr: raw.LocalAddr(), Client: d.Activity.Connect(origin), conn: raw}
	if d.Connect != nil {
		c.local.State, c.release = d.Connect(raw)
	}
}

func closeAfterRefusal(c net.Conn) {
	_ = c.SetReadDeadline(time.Now().Add(refusalTime))
	_, _ = io.Copy(io.Discard, c) // closing with unread data would reset the connection
	_ = c.Close()
}

// sniffedConn replays the bytes that were read to detect the protocol, and counts its
// client's traffic.
type sniffedConn struct {
	net.Conn
	r       io.Reader
	local   Addr
	release func() // may be nil
	closed  sync.Once
}

func (c *sniffedConn) Read(b []byte) (int, error) {
	n, err := c.r.Read(b)
	c.local.Client.Received(n)
	return n, err
}

func (c *sniffedConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.local.Client.Sent(n)
	return n, err
}

func (c *sniffedConn) LocalAddr() net.Addr { return &c.local }

func (c *sniffedConn) Close() error {
	c.closed.Do(func() {
		if c.local.Client.Close(); c.release != nil {
			c.release()
		}
	})
	return c.Conn.Close()
}

// offeredProtocols returns the ALPN protocols in the TLS ClientHello without consuming it, or nil
// if that is invalid. A client without ALPN speaks HTTP/1.1.
func (c *sniffedConn) offeredProtocols() (offered []string) {
	var seen bytes.Buffer
	_ = tls.Server(readOnlyConn{c.Conn, io.TeeReader(c.r, &seen)}, &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			offered = hello.SupportedProtos
			if len(offered) == 0 {
				offered = []string{"http/1.1"}
			}
			return nil, errHelloSeen
		},
	}).Handshake()
	c.r = io.MultiReader(&seen, c.r)
	return offered
}

var errHelloSeen = errors.New("handshake stopped after the ClientHello")

// readOnlyConn is a connection that discards writes.
type readOnlyConn struct {
	net.Conn
	r io.Reader
}

func (l readOnlyConn) Read(b []byte) (int, error)  { return l.r.Read(b) }
func (l readOnlyConn) Write(b []byte) (int, error) { return len(b), nil }

// Listener delivers connections to one of the servers.
type Listener struct {
	addr  net.Addr
	conns chan net.Conn
	done  chan struct{}
	once  sync.Once
}

// NewListener returns a listener that reports addr as its address.
func NewListener(addr net.Addr) *Listener {
	return &Listener{addr: addr, conns: make(chan net.Conn), done: make(chan struct{})}
}

// Deliver waits until c is accepted. It closes c if the listener is closed first.
func (b *Listener) Deliver(c net.Conn) {
	select {
	case b.conns <- c:
	case <-b.done:
		_ = c.Close()
	}
}

func (b *Listener) end() { b.once.Do(func() { close(b.done) }) }

// Accept implements net.Listener.
func (b *Listener) Accept() (net.Conn, error) {
	select {
	case c := <-b.conns:
		return c, nil
	case <-b.done:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (b *Listener) Close() error {
	b.end()
	return nil
}

// Addr implements net.Listener.
func (b *Listener) Addr() net.Addr { return b.addr }
