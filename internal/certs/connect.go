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

// Credentials implements gRPC transport credentials for an identity or a token.
type Credentials struct {
	id    *Identity // nil for a client with a token
	token *Token    // nil for an identity
	keys  ProofKeys // nil if the server does not offer token proofs
	// plaintext also allows connections without TLS, for peers that have not migrated yet.
	plaintext bool
	protocol  Protocol
	refused   func(from net.Addr, why error)
	plain     *plainPeers
}

// plainPeers remembers the addresses that did not speak TLS.
type plainPeers struct {
	mu    sync.Mutex
	until map[string]time.Time
}

const (
	// plainFor is how long an address is dialed in plaintext after a failed TLS attempt. It is
	// short, because the node may be restarted with TLS enabled at any time.
	plainFor = 2 * time.Second
	// maxPlain bounds the size of plainPeers.
	maxPlain = 4096
	// refusalTime is how long a rejected connection stays open, so that the client can receive the
	// reason.
	refusalTime = time.Second
	// tlsHandshake is the first byte of a TLS connection. HTTP/2 starts with a letter.
	tlsHandshake = 0x16
)

var _ credentials.TransportCredentials = (*Credentials)(nil)

// Credentials returns gRPC credentials for the identity. plaintext also allows connections without
// TLS. refused, if not nil, is called for each rejected connection.
func (i *Identity) Credentials(plaintext bool, refused func(net.Addr, error)) *Credentials {
	if refused == nil {
		refused = func(net.Addr, error) {}
	}
	return &Credentials{
		id: i, plaintext: plaintext, refused: refused,
		plain: &plainPeers{until: make(map[string]time.Time)},
	}
}

// WithProtocol returns a copy of c that accepts the handshakes that p allows.
func (c *Credentials) WithProtocol(p Protocol) *Credentials {
	with := *c
	with.protocol = p
	return &with
}

// Peer describes the other end of a connection.
type Peer struct {
	credentials.CommonAuthInfo
	// Name is NodeName for a node, empty without a certificate, and otherwise the certificate's
	// common name or Unnamed.
	Name string
	TLS  bool
}

// AuthType implements credentials.AuthInfo.
func (p Peer) AuthType() string {
	if !p.TLS {
		return "plaintext"
	}
	return "tls"
}

// ClientHandshake implements credentials.TransportCredentials.
func (c *Credentials) ClientHandshake(
	ctx context.Context, ca string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	if c.plaintext && c.plain.has(ca) {
		return raw, peerOf("", credentials.NoSecurity), nil
	}
	host := ca
	if name, _, err := net.SplitHostPort(ca); err == nil {
		host = name
	}
	conn, err := c.dial(ctx, raw, host)
	if err != nil {
		// A gRPC server without TLS closes the connection, or answers in plain HTTP.
		if _, noTLS := errors.AsType[tls.RecordHeaderError](err); noTLS ||
			errors.Is(err, io.EOF) || errors.Is(err, syscall.ECONNRESET) {
			c.plain.add(ca)
		}
		return nil, nil, explainOutgoing(err, ca)
	}
	return &explained{Conn: conn}, peerOf(NodeName, credentials.PrivacyAndIntegrity), nil
}

// dial performs the client side of the TLS handshake with the node at host.
func (c *Credentials) dial(ctx context.Context, raw net.Conn, host string) (*tls.Conn, error) {
	if c.token != nil {
		return c.token.dial(ctx, raw, host)
	}
	tracked := &trackedConn{Conn: raw}
	config := c.id.clientConfig(tracked)
	config.ServerName = host
	conn := tls.Client(tracked, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		// stop tracking it here, because gRPC closes raw directly and bypasses tracked.Close
		tracked.forget()
		return nil, err
	}
	return conn, nil
}

// PeerOf is like the function PeerOf, but also recognizes nodes on HTTP connections.
func (i *Identity) PeerOf(info credentials.AuthInfo) Peer {
	if info, ok := info.(credentials.TLSInfo); ok && i != nil {
		name := i.state().peerName(info.State.VerifiedChains)
		return peerOf(name, credentials.PrivacyAndIntegrity)
	}
	return PeerOf(info)
}

// PeerOf returns the peer of a gRPC or HTTP connection.
func PeerOf(info credentials.AuthInfo) Peer {
	switch info := info.(type) {
	case Peer:
		return info
	case credentials.TLSInfo:
		p := peerOf("", credentials.PrivacyAndIntegrity)
		if chains := info.State.VerifiedChains; len(chains) > 0 {
			p.Name = userName(chains[0][0])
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

// ServerHandshake implements credentials.TransportCredentials. The server must reject plaintext
// calls with ErrNoTLS unless plaintext is allowed, and calls from a Peer without a name with
// ErrUnauthenticated unless they carry a token. For an External identity, the peer is a
// credentials.TLSInfo, as with gRPC's own credentials, and plaintext is refused.
func (c *Credentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	if a, ok := raw.(*Accepted); ok {
		if err := a.TLS.Handshake(); err != nil {
			return nil, nil, c.refuse(a, err)
		}
		return a.Conn, c.authInfo(a.TLS), nil
	}
	first := make([]byte, 1)
	if _, err := io.ReadFull(raw, first); err != nil {
		return nil, nil, err // for example a TCP health check
	}
	begun := &peeked{Conn: raw, first: first}
	if first[0] != tlsHandshake && c.id.external == nil {
		if c.plaintext {
			return begun, peerOf("", credentials.NoSecurity), nil
		}
		// Accept the connection briefly, so that the server can reject its calls with an error that
		// every client displays.
		c.refused(raw.RemoteAddr(), ErrNoTLS)
		time.AfterFunc(refusalTime, func() { _ = raw.Close() })
		return begun, peerOf("", credentials.NoSecurity), nil
	}
	conn, err := c.accept(begun)
	if err != nil {
		return nil, nil, c.refuse(raw, err)
	}
	return conn, c.authInfo(conn), nil
}

// Accepted is a connection whose TLS handshake has already ended, so that ServerHandshake only
// reports the result.
type Accepted struct {
	net.Conn           // decrypted, unless the handshake failed
	TLS      *tls.Conn // from Accept, with the credentials' Identity.Callers
}

// refuse reports a failed handshake, and returns its explanation.
func (c *Credentials) refuse(raw net.Conn, err error) error {
	err = c.id.explainCaller(err)
	c.refused(raw.RemoteAddr(), err)
	// Drain what the client has sent. Otherwise the kernel resets the connection, and the client
	// never sees the TLS alert.
	_ = raw.SetDeadline(time.Now().Add(refusalTime))
	_, _ = io.Copy(io.Discard, raw)
	return err
}

func (c *Credentials) authInfo(conn *tls.Conn) credentials.AuthInfo {
	info := credentials.TLSInfo{State: conn.ConnectionState()}
	info.SecurityLevel = credentials.PrivacyAndIntegrity
	if c.id.external != nil {
		return info
	}
	return c.id.PeerOf(info)
}

// accept performs the server side of the TLS handshake.
func (c *Credentials) accept(raw net.Conn) (*tls.Conn, error) {
	var extra []string
	if c.keys != nil {
		extra = []string{proofProtocol}
	}
	tracked := &trackedConn{Conn: raw}
	conn := tls.Server(tracked, c.id.serverConfig(c.id.callerAuth(), c.protocol, extra...))
	err := conn.Handshake()
	if err == nil && conn.ConnectionState().NegotiatedProtocol == proofProtocol {
		err = c.prove(conn)
	}
	if err != nil {
		// stop tracking it here, because gRPC closes raw directly and bypasses tracked.Close
		tracked.forget()
		return nil, err
	}
	return conn, nil
}

// Info implements credentials.TransportCredentials.
func (c *Credentials) Info() credentials.ProtocolInfo {
	return credentials.ProtocolInfo{SecurityProtocol: "tls"}
}

// Clone returns c, which is immutable.
func (c *Credentials) Clone() credentials.TransportCredentials { return c }

// OverrideServerName is a no-op: a node is always verified against the dialed host.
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

// peeked is a connection whose first byte has already been read. Read returns that byte again.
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

// explained is a connection that adds an explanation to read errors. In TLS 1.3, a client learns
// that its certificate was rejected only on its first read.
type explained struct{ net.Conn }

func (e *explained) Read(b []byte) (int, error) {
	n, err := e.Conn.Read(b)
	if err != nil {
		err = explainOutgoing(err, "")
	}
	return n, err
}
