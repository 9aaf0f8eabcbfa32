package auth

import (
	"bufio"
	"context"
	"crypto/tls"
	"io"
	"net"
	"net/http"

	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/peer"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
)

// tlsHandshakeRecord is the first byte of a TLS connection. No HTTP request begins with it.
const tlsHandshakeRecord = 0x16

// HTTPListener wraps ln so that it requires a client certificate, unless TLS is off or OpenHTTP is
// set. An open port accepts TLS too: probes have no certificate, but a scraper needs one.
func (m *Manager) HTTPListener(ln net.Listener) net.Listener {
	switch {
	case m.Identity == nil:
		return ln
	case m.openHTTP:
		return optionalTLSListener{ln, withoutHTTP2(m.Identity.Server())}
	}
	return certs.Listen(ln, m.Identity.Server())
}

type connKey struct{}

// HTTPConnContext is the http.Server.ConnContext that HTTPPermissions needs.
func HTTPConnContext(ctx context.Context, c net.Conn) context.Context {
	return context.WithValue(ctx, connKey{}, c)
}

// HTTPPermissions returns the permissions that limit what a caller of the HTTP port sees, or nil if
// nothing does. It looks them up for each request, because scrapers keep their connections.
func (m *Manager) HTTPPermissions(r *http.Request) *access.Set {
	if m.Identity == nil {
		return nil
	}
	state := r.TLS
	if c, ok := r.Context().Value(connKey{}).(*optionalTLSConn); ok && c.stream == c.secure {
		state = new(c.secure.ConnectionState())
	}
	if state == nil {
		return &access.Set{}
	}
	from := &peer.Peer{AuthInfo: credentials.TLSInfo{State: *state}}
	return m.StreamCaller(peer.NewContext(r.Context(), from)).Permissions()
}

// withoutHTTP2 is for connections that net/http does not recognize as TLS.
func withoutHTTP2(config *tls.Config) *tls.Config {
	forClient := config.GetConfigForClient
	config.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		c, err := forClient(hello)
		if err == nil {
			c.NextProtos = []string{"http/1.1"}
		}
		return c, err
	}
	return config
}

type optionalTLSListener struct {
	net.Listener
	config *tls.Config
}

// Accept implements net.Listener.
func (l optionalTLSListener) Accept() (net.Conn, error) {
	raw, err := l.Listener.Accept()
	if err != nil {
		return nil, err
	}
	plain := &bufferedConn{raw, bufio.NewReader(raw)}
	return &optionalTLSConn{Conn: raw, plain: plain, secure: certs.Accept(plain, l.config)}, nil
}

type bufferedConn struct {
	net.Conn
	in *bufio.Reader
}

// Read implements net.Conn.
func (c *bufferedConn) Read(b []byte) (int, error) { return c.in.Read(b) }

// optionalTLSConn detects TLS in its first Read. That runs on the connection's own goroutine and
// under the server's deadline, so a silent client delays nobody. An HTTP/1 server writes, and
// starts other goroutines, only after that Read.
type optionalTLSConn struct {
	net.Conn
	plain  *bufferedConn
	secure *tls.Conn
	stream io.ReadWriter // plain or secure; nil until the first byte arrives
}

// Read implements net.Conn.
func (c *optionalTLSConn) Read(b []byte) (int, error) {
	if c.stream == nil {
		first, err := c.plain.in.Peek(1)
		if err != nil {
			return 0, err
		}
		if c.stream = c.plain; first[0] == tlsHandshakeRecord {
			c.stream = c.secure
		}
	}
	return c.stream.Read(b)
}

// Write implements net.Conn.
func (c *optionalTLSConn) Write(b []byte) (int, error) {
	if c.stream == nil {
		return 0, net.ErrClosed // the first Read has failed
	}
	return c.stream.Write(b)
}

// Close implements net.Conn. Without a handshake, secure only closes the socket.
func (c *optionalTLSConn) Close() error { return c.secure.Close() }
