package etcd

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

	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/server/activity"
)

const (
	httpsRequired = "HTTP/1.0 400 Bad Request\r\nContent-Length: 37\r\n\r\nthis port requires TLS: use https://\n"
	// refusalTime is how long a refused connection stays open for its client to read the reason.
	refusalTime = time.Second
)

// connMux routes each connection to the gRPC server or the HTTP server.
type connMux struct {
	ln         net.Listener
	grpc, http *muxListener
	tls        *tls.Config // for HTTPS; nil disables it
	// tlsOnly refuses plaintext. It is set for a port with its own certificate, which has no
	// Authenticator to reject plaintext calls.
	tlsOnly  bool
	activity *activity.Recorder
	running  sync.WaitGroup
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
	begun := &sniffedConn{Conn: c, r: r}
	secure, http := first[0] == tlsHandshake, string(first) != preface[:len(first)]
	if !secure && http && d.tlsOnly { // gRPC's credentials refuse the other plaintext connections
		_, _ = io.WriteString(c, httpsRequired)
		_ = c.SetReadDeadline(time.Now().Add(refusalTime))
		_, _ = io.Copy(io.Discard, c) // closing with unread data would reset the connection
		_ = c.Close()
		return
	}
	if secure {
		http = begun.offersHTTP() && d.tls != nil
	}
	_ = c.SetReadDeadline(time.Time{})
	if !keep() {
		return
	}
	origin := activity.Origin{Protocol: activity.Etcd, Address: c.RemoteAddr().String()}
	if http {
		origin.Protocol = activity.EtcdHTTP
	}
	begun.local = clientAddr{c.LocalAddr(), d.activity.Connect(origin)}
	switch {
	case !http:
		d.grpc.deliver(begun)
	case secure:
		d.http.deliver(certs.Accept(begun, d.tls))
	default:
		d.http.deliver(begun)
	}
}

// sniffedConn replays the bytes that were read to detect the protocol, and counts its
// client's traffic.
type sniffedConn struct {
	net.Conn
	r      io.Reader
	local  clientAddr
	closed sync.Once
}

func (c *sniffedConn) Read(b []byte) (int, error) {
	n, err := c.r.Read(b)
	c.local.client.Received(n)
	return n, err
}

func (c *sniffedConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	c.local.client.Sent(n)
	return n, err
}

func (c *sniffedConn) LocalAddr() net.Addr { return &c.local }

func (c *sniffedConn) Close() error {
	c.closed.Do(c.local.client.Close)
	return c.Conn.Close()
}

// offersHTTP inspects the ALPN protocols in the TLS ClientHello without consuming it. gRPC clients
// offer only HTTP/2; other clients also offer HTTP/1.1, or nothing.
func (c *sniffedConn) offersHTTP() bool {
	var seen bytes.Buffer
	offered, said := []string(nil), false
	_ = tls.Server(readOnlyConn{c.Conn, io.TeeReader(c.r, &seen)}, &tls.Config{
		MinVersion: tls.VersionTLS13,
		GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
			offered, said = hello.SupportedProtos, true
			return nil, errHelloSeen
		},
	}).Handshake()
	c.r = io.MultiReader(&seen, c.r)
	return said && (len(offered) == 0 || slices.Contains(offered, "http/1.1"))
}

var errHelloSeen = errors.New("handshake stopped after the ClientHello")

// readOnlyConn is a connection that discards writes.
type readOnlyConn struct {
	net.Conn
	r io.Reader
}

func (l readOnlyConn) Read(b []byte) (int, error)  { return l.r.Read(b) }
func (l readOnlyConn) Write(b []byte) (int, error) { return len(b), nil }

// muxListener delivers connections to one of the servers.
type muxListener struct {
	addr  net.Addr
	conns chan net.Conn
	done  chan struct{}
	once  sync.Once
}

func newMuxListener(addr net.Addr) *muxListener {
	return &muxListener{addr: addr, conns: make(chan net.Conn), done: make(chan struct{})}
}

func (b *muxListener) deliver(c net.Conn) {
	select {
	case b.conns <- c:
	case <-b.done:
		_ = c.Close()
	}
}

func (b *muxListener) end() { b.once.Do(func() { close(b.done) }) }

// Accept implements net.Listener.
func (b *muxListener) Accept() (net.Conn, error) {
	select {
	case c := <-b.conns:
		return c, nil
	case <-b.done:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (b *muxListener) Close() error {
	b.end()
	return nil
}

// Addr implements net.Listener.
func (b *muxListener) Addr() net.Addr { return b.addr }
