package auth

import (
	"context"
	"encoding/hex"
	"net"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/refusal"
)

// Metadata keys in which a forwarding node names the original caller and their token.
const (
	callerKey      = "flotilla-caller"
	callerTokenKey = "flotilla-caller-token"
)

func nowMillis() int64 { return time.Now().UnixMilli() }

// Caller identifies the origin of a call.
type Caller struct {
	Name  string       // empty if the connection has no TLS
	token *access.Hash // nil if authenticated by certificate
	Node  bool         // the peer is a node, acting for itself or for the named user
	from  net.Addr
}

// Authenticate identifies the caller in ctx by certificate or token. It returns a gRPC status error
// if that fails.
func (m *Manager) Authenticate(ctx context.Context) (c Caller, err error) {
	p, ok := peer.FromContext(ctx)
	if !ok {
		return c, nil
	}
	c.from = p.Addr
	presented := m.Identity.PeerOf(p.AuthInfo)
	md, _ := metadata.FromIncomingContext(ctx)
	switch {
	case m.Identity == nil || !presented.TLS && m.plaintext:
		return c, nil
	case !presented.TLS:
		return c, refusal.NeedsTLS.Errorf("%v", certs.ErrNoTLS)
	case presented.Name == certs.NodeName:
		c.Name, c.Node = certs.NodeName, true
		if names := md.Get(callerKey); len(names) > 0 {
			c.Name = names[0]
			if data, err := hex.DecodeString(first(md.Get(callerTokenKey))); err == nil &&
				len(data) == len(access.Hash{}) {
				c.token = (*access.Hash)(data)
			}
		}
		return c, nil
	case presented.Name != "":
		c.Name = presented.Name
		return c, nil
	}
	return m.authenticateToken(c, md)
}

// authenticateEtcd is like Authenticate, but for the etcd API, where a login token takes precedence
// over the certificate. etcd clients often share one certificate, which they use only to connect,
// and then log in as different users. An invalid token must not fall back to that certificate's
// permissions.
func (m *Manager) authenticateEtcd(ctx context.Context) (Caller, error) {
	p, ok := peer.FromContext(ctx)
	if !ok || len(metadata.ValueFromIncomingContext(ctx, certs.AuthorizationKey)) == 0 ||
		!certs.PeerOf(p.AuthInfo).TLS && !m.plaintext {
		return m.Authenticate(ctx)
	}
	md, _ := metadata.FromIncomingContext(ctx)
	return m.authenticateToken(Caller{from: p.Addr}, md)
}

// authenticateToken completes c with the user whose token is in md.
func (m *Manager) authenticateToken(c Caller, md metadata.MD) (Caller, error) {
	token := certs.TokenFromMetadata(md.Get(certs.AuthorizationKey))
	if token == nil {
		return c, refusal.Anonymous.Errorf("%v", certs.ErrUnauthenticated)
	}
	hash := access.Hash(token.Hash())
	var ok bool
	if c.Name, ok = m.Guard.Owner(hash, nowMillis()); ok {
		c.token = &hash
		return c, nil
	}
	if _, known := m.Guard.Version(); !known {
		return c, status.Error(codes.Unavailable, "the node has just started and has not loaded user tokens yet")
	}
	return c, status.Error(codes.Unauthenticated, "the token has expired or was revoked: ask an administrator to create another with \"flotilla access token\"")
}

func first(values []string) string {
	if len(values) == 0 {
		return ""
	}
	return values[0]
}

// isUser reports whether permissions apply to the caller. They do not apply to nodes or to
// connections without TLS.
func (c *Caller) isUser() bool { return c.Name != "" && c.Name != certs.NodeName }

// StreamCaller returns the caller of a stream, for per-key authorization. It returns nil for a
// caller with full access.
func (m *Manager) StreamCaller(ctx context.Context) *access.Caller {
	c, err := m.Authenticate(ctx)
	if err != nil { // the token has expired since the stream was authorized
		return m.Guard.Caller(c.Name, &access.Hash{}, nowMillis)
	}
	if !c.isUser() {
		return nil
	}
	return m.Guard.Caller(c.Name, c.token, nowMillis)
}

// expiredUser is the placeholder name for a caller whose token expired after the call was
// authorized. It is not a valid user name, so it has no permissions.
const expiredUser = "?:"

// OnBehalf returns a context for forwarding a call to another node. The context identifies the
// original caller; otherwise the call would be authorized with this node's permissions.
func (m *Manager) OnBehalf(ctx context.Context) context.Context {
	c, err := m.Authenticate(ctx)
	if err != nil {
		c = Caller{Name: expiredUser}
	}
	if !c.isUser() {
		return ctx
	}
	ctx = metadata.AppendToOutgoingContext(ctx, callerKey, c.Name)
	if c.token != nil {
		ctx = metadata.AppendToOutgoingContext(ctx, callerTokenKey, hex.EncodeToString(c.token[:]))
	}
	return ctx
}

// AuditDenied logs a denied request on a stream.
func (m *Manager) AuditDenied(ctx context.Context, verb, why string) {
	if c, err := m.Authenticate(ctx); err == nil {
		m.audit.refused(&c, verb, why)
	}
}

// AuditKeyspaceChange logs an administrator's change to a keyspace, such as by "flotilla etcd".
func (m *Manager) AuditKeyspaceChange(ctx context.Context, head, request []byte) {
	if c, err := m.Authenticate(ctx); err == nil {
		m.audit.keyspaceChange(&c, head, request)
	}
}

// User returns the user name, or "" for nodes and unauthenticated callers.
func (c *Caller) User() string {
	if c.isUser() {
		return c.Name
	}
	return ""
}
