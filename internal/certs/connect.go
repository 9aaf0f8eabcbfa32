package certs

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc/credentials"
)

// Credentials are how gRPC connects and accepts with an identity.
type Credentials struct {
	id    *Identity // nil: of a client with a token
	token *Token    // nil: of an identity
	keys  ProofKeys // nil: the server offers no proof of tokens
	// plaintext also lets connections be without TLS, to and from those who have none yet.
	plaintext bool
	refused   func(from net.Addr, why error)
	plain     *plainPeers
}

// plainPeers are addresses at which nobody spoke TLS.
type plainPeers struct {
	mu    sync.Mutex
	until map[string]time.Time
}

const (
	// plainFor is for how long an address is not asked for TLS after it had none.
	// Short: the node may just have been restarted, with TLS.
	plainFor = 2 * time.Second
	// maxPlain bounds these addresses.
	maxPlain = 4096
	// refusalTime is how long a connection lasts that should have TLS: until its first calls have
	// been refused.
	refusalTime = time.Second
	// tlsHandshake is the first byte of a connection with TLS; HTTP/2 begins with a letter.
	tlsHandshake = 0x16
)

var _ credentials.TransportCredentials = (*Credentials)(nil)

// Credentials returns the credentials of an identity. plaintext also allows connections without
// TLS. refused is called for each connection that is not let in; it may be nil.
func (i *Identity) Credentials(plaintext bool, refused func(net.Addr, error)) *Credentials {
	if refused == nil {
		refused = func(net.Addr, error) {}
	}
	return &Credentials{
		id: i, plaintext: plaintext, refused: refused,
		plain: &plainPeers{until: make(map[string]time.Time)},
	}
}

// Peer is who is at the other end of a connection.
type Peer struct {
	credentials.CommonAuthInfo
	Name string // the common name of the certificate; empty: it has shown none
	TLS  bool
}

// AuthType names the kind of connection for gRPC.
func (p Peer) AuthType() string {
	if !p.TLS {
		return "plaintext"
	}
	return "tls"
}

// ClientHandshake begins a connection to a node.
func (c *Credentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	if c.plaintext && c.plain.has(authority) {
		return raw, peerOf("", credentials.NoSecurity), nil
	}
	host := authority
	if name, _, err := net.SplitHostPort(authority); err == nil {
		host = name
	}
	conn, err := c.dial(ctx, raw, host)
	if err != nil {
		// A gRPC server without TLS closes the connection, or answers in plain HTTP.
		if _, noTLS := errors.AsType[tls.RecordHeaderError](err); noTLS ||
			errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) {
			c.plain.add(authority)
		}
		return nil, nil, explain(err, authority)
	}
	return &explained{Conn: conn}, peerOf(NodeName, credentials.PrivacyAndIntegrity), nil
}

// dial runs the client's handshake with the node at host.
func (c *Credentials) dial(ctx context.Context, raw net.Conn, host string) (*tls.Conn, error) {
	if c.token != nil {
		return c.token.dial(ctx, raw, host)
	}
	tracked := &trackedConn{Conn: raw}
	config := c.id.clientConfig(tracked)
	config.ServerName = host
	conn := tls.Client(tracked, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		tracked.forget() // gRPC closes raw, not tracked
		return nil, err
	}
	return conn, nil
}

// PeerOf returns who is at the other end of a connection, whether gRPC serves it or HTTP.
func PeerOf(info credentials.AuthInfo) Peer {
	switch info := info.(type) {
	case Peer:
		return info
	case credentials.TLSInfo:
		p := peerOf("", credentials.PrivacyAndIntegrity)
		if shown := info.State.PeerCertificates; len(shown) > 0 {
			p.Name = shown[0].Subject.CommonName
		}
		return p
	}
	return Peer{}
}

func peerOf(name string, level credentials.SecurityLevel) Peer {
	return Peer{
		credentials.CommonAuthInfo{SecurityLevel: level}, name,
		level == credentials.PrivacyAndIntegrity,
	}
}

// ServerHandshake begins a connection of somebody who has called. Calls without TLS must be refused
// with ErrNoTLS unless plaintext is allowed, and those of a Peer without a name with ErrNobody
// unless they bring a token.
func (c *Credentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	first := make([]byte, 1)
	if _, err := io.ReadFull(raw, first); err != nil {
		return nil, nil, err // who only looks whether somebody listens
	}
	begun := &peeked{Conn: raw, first: first}
	if first[0] != tlsHandshake {
		if c.plaintext {
			return begun, peerOf("", credentials.NoSecurity), nil
		}
		// Whoever serves the connection refuses its calls, in words that every client shows. It
		// lasts no longer than that takes.
		c.refused(raw.RemoteAddr(), ErrNoTLS)
		time.AfterFunc(refusalTime, func() { _ = raw.Close() })
		return begun, peerOf("", credentials.NoSecurity), nil
	}
	conn, err := c.accept(begun)
	if err != nil {
		err = explainCaller(err)
		c.refused(raw.RemoteAddr(), err)
		// What the caller has sent already must be read: otherwise the system resets the
		// connection, and he never learns the reason.
		_ = raw.SetDeadline(time.Now().Add(refusalTime))
		_, _ = io.Copy(io.Discard, raw)
		return nil, nil, err
	}
	name := ""
	if shown := conn.ConnectionState().PeerCertificates; len(shown) > 0 {
		if name = shown[0].Subject.CommonName; name == "" {
			c.refused(raw.RemoteAddr(), errNoName)
			return nil, nil, errors.Join(errNoName, conn.Close())
		}
	}
	return conn, peerOf(name, credentials.PrivacyAndIntegrity), nil
}

// accept runs the server's handshake.
func (c *Credentials) accept(raw net.Conn) (*tls.Conn, error) {
	var extra []string
	if c.keys != nil {
		extra = []string{proofProtocol}
	}
	tracked := &trackedConn{Conn: raw}
	conn := tls.Server(tracked, c.id.serverConfig(tls.VerifyClientCertIfGiven, extra...))
	err := conn.Handshake()
	if err == nil && conn.ConnectionState().NegotiatedProtocol == proofProtocol {
		err = c.prove(conn)
	}
	if err != nil {
		tracked.forget() // gRPC closes raw, not tracked
		return nil, err
	}
	return conn, nil
}

// Info describes the credentials for gRPC.
func (c *Credentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// Clone returns the credentials themselves: nothing about them changes.
func (c *Credentials) Clone() credentials.TransportCredentials { return c }

// OverrideServerName does nothing: a node is asked for by the name at which it was called.
func (c *Credentials) OverrideServerName(string) error { return nil }

func (p *plainPeers) has(addr string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return time.Now().Before(p.until[addr])
}

func (p *plainPeers) add(addr string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(p.until) >= maxPlain {
		clear(p.until)
	}
	p.until[addr] = time.Now().Add(plainFor)
}

// peeked gives back the first byte of a connection.
type peeked struct {
	net.Conn
	first []byte
}

func (p *peeked) Read(b []byte) (int, error) {
	if len(p.first) > 0 && len(b) > 0 {
		n := copy(b, p.first)
		p.first = p.first[n:]
		return n, nil
	}
	return p.Conn.Read(b)
}

// explained says in words why a node has ended a connection: with TLS 1.3 a client learns that its
// certificate is refused only when it reads.
type explained struct{ net.Conn }

func (e *explained) Read(b []byte) (int, error) {
	n, err := e.Conn.Read(b)
	if err != nil {
		err = explain(err, "")
	}
	return n, err
}
