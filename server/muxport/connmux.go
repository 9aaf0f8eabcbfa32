package muxport

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync"
	"time"

	"golang.org/x/net/http2"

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
	ln net.Listener
	// grpc, http1 and http2 get whole connections, and mixed gets the HTTP part of a mixedConn.
	grpc, http1, http2, mixed *Listener
	// startMixed runs a mixedConn.
	startMixed func(m *mixedConn, unread []byte)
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
	secure, http1 := first[0] == tlsHandshake, string(first) != preface[:len(first)]
	if !secure && http1 && d.TLSOnly {
		_, _ = io.WriteString(c, httpsRequired)
		closeAfterRefusal(c)
		return
	}
	var encrypted *tls.Conn
	if secure && d.TLS != nil && !certs.OffersProof(begun.offeredProtocols()) {
		encrypted = certs.Accept(begun, d.TLS)
		_ = encrypted.Handshake() // it keeps the result
	}
	if !keep() {
		return
	}
	switch {
	case encrypted != nil:
		d.dispatchTLS(ctx, begun, encrypted)
	case secure || d.TLSOnly: // gRPC's credentials prove a token, or refuse it
		d.register(c, begun, d.GRPCProtocol)
		d.grpc.Deliver(begun)
	case http1:
		d.register(c, begun, d.HTTPProtocol)
		d.http1.Deliver(begun)
	default:
		d.dispatchHTTP2(ctx, c, begun, nil)
	}
}

// dispatchTLS routes a connection whose TLS handshake has ended.
func (d *connMux) dispatchTLS(ctx context.Context, begun *sniffedConn, conn *tls.Conn) {
	switch state := conn.ConnectionState(); {
	case !state.HandshakeComplete: // gRPC's credentials log the reason
		d.grpc.Deliver(&certs.Accepted{Conn: conn.NetConn(), TLS: conn})
	case state.NegotiatedProtocol == http2.NextProtoTLS:
		d.dispatchHTTP2(ctx, begun.Conn, conn, conn)
	default:
		d.register(begun.Conn, begun, d.HTTPProtocol)
		d.http1.Deliver(conn)
	}
}

// dispatchHTTP2 routes conn, which wraps raw, by its first request. encrypted is nil without TLS.
func (d *connMux) dispatchHTTP2(ctx context.Context, raw, conn net.Conn, encrypted *tls.Conn) {
	// A client that connects long before its first request is most likely gRPC's.
	idle := d.Activity.Connect(origin(raw, d.GRPCProtocol))
	sniffed, err := d.sniffHTTP2(ctx, conn)
	if err != nil {
		idle.Close()
		closeAfterRefusal(conn)
		return
	}
	conn, protocol := sniffed, d.GRPCProtocol
	if !sniffed.grpc {
		conn, protocol = newHTTPConn(sniffed), d.HTTPProtocol
	}
	begun := &sniffedConn{Conn: conn, r: conn}
	d.register(raw, begun, protocol)
	idle.Close()
	if encrypted != nil {
		begun.local.tls = new(encrypted.ConnectionState())
	}
	switch {
	case !sniffed.grpc:
		d.http2.Deliver(begun)
	case encrypted != nil:
		d.grpc.Deliver(&certs.Accepted{Conn: newGRPCConn(begun, d.startMixed), TLS: encrypted})
	default:
		d.grpc.Deliver(newGRPCConn(begun, d.startMixed))
	}
}

// register prepares a connection for its server, and records its client until c is closed.
func (d *connMux) register(raw net.Conn, c *sniffedConn, protocol string) {
	_ = raw.SetDeadline(time.Time{})
	client := d.Activity.Connect(origin(raw, protocol))
	c.local = Addr{Addr: raw.LocalAddr(), Client: client, conn: raw}
	if d.Connect != nil {
		c.local.State, c.release = d.Connect(raw)
	}
}

func origin(c net.Conn, protocol string) activity.Origin {
	return activity.Origin{Protocol: protocol, Address: c.RemoteAddr().String()}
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
// if that is invalid.
func (c *sniffedConn) offeredProtocols() (offered []string) {
	var seen bytes.Buffer
	_ = tls.Server(readOnlyConn{c.Conn, io.TeeReader(c.r, &seen)}, &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			offered = hello.SupportedProtos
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
