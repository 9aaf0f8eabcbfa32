package etcd

import (
	"context"
	"maps"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/certs"
)

// callerKey is the context key for the *access.Caller of an admitted call, if that is restricted.
type callerKey struct{}

// admittedCaller returns the user of the cluster who made a call. It returns nil if the port has no
// such users, or the cluster's permissions do not apply to the connection.
func (s *Server) admittedCaller(ctx context.Context) *access.Caller {
	if s.cfg.Auth == nil {
		return nil
	}
	caller, _ := ctx.Value(callerKey{}).(*access.Caller)
	return caller
}

// tokenOf returns the login token of a call. etcd clients use two metadata keys.
func tokenOf(ctx context.Context) (token string, ok bool) {
	for _, key := range [...]string{rpctypes.TokenFieldNameGRPC, rpctypes.TokenFieldNameSwagger} {
		if shown := metadata.ValueFromIncomingContext(ctx, key); len(shown) > 0 {
			token, _ = certs.CutBearer(shown[0])
			return token, true
		}
	}
	return "", false
}

// withoutToken returns a context in which only the connection identifies the caller.
func withoutToken(ctx context.Context) context.Context {
	md, _ := metadata.FromIncomingContext(ctx)
	md.Delete(rpctypes.TokenFieldNameGRPC)
	md.Delete(certs.AuthorizationKey)
	return metadata.NewIncomingContext(ctx, md)
}

// clientPeer returns the other end of the client's connection, also for a call from the gateway.
func (s *Server) clientPeer(ctx context.Context) *peer.Peer {
	p, _ := peer.FromContext(ctx)
	if call, passed, _ := s.calls.find(ctx); passed {
		p = call.peer
	}
	if p == nil {
		return &peer.Peer{}
	}
	return p
}

// identify returns the caller as a keyspace knows them. A token takes precedence over the client
// certificate, even if it is invalid.
func (s *Server) identify(ctx context.Context, v *authView) (identity, error) {
	if name := s.admittedCaller(ctx).Name(); name != "" {
		if !s.admittedCaller(ctx).Valid() {
			return identity{}, rpctypes.ErrGRPCInvalidAuthToken
		}
		return identity{true, name, v.User(name)}, nil
	}
	if token, ok := tokenOf(ctx); ok {
		u, issued := v.Verify(v.keyspace, token)
		expires := ctx.Value(openWatchKey{}) == nil
		if u == nil || expires && !s.tokens.use(token, issued, time.Now()) {
			return identity{}, rpctypes.ErrGRPCInvalidAuthToken
		}
		return identity{true, string(u.Name), u}, nil
	}
	info, _ := s.clientPeer(ctx).AuthInfo.(credentials.TLSInfo)
	if chains := info.State.VerifiedChains; s.cfg.Auth == nil && len(chains) > 0 {
		name := chains[0][0].Subject.CommonName
		return identity{true, name, v.User(name)}, nil
	}
	return identity{}, nil
}

const (
	// tokenLifetime is how long after the login every node accepts a token.
	tokenLifetime = time.Hour
	// tokenIdleTimeout is how long a port keeps accepting an older token after its last use there.
	// etcd's tokens last for as long as they are used, and some clients never log in again.
	tokenIdleTimeout = 5 * time.Minute
	// maxExtendedTokens bounds those tokens on a port. Others expire after tokenLifetime.
	maxExtendedTokens = 1 << 16
)

// tokenExpiry remembers the last use of the tokens that are near or past their lifetime.
type tokenExpiry struct {
	mu    sync.Mutex
	used  map[string]time.Time
	swept time.Time
}

// use reports whether an authentic token that was issued at a Unix time has not expired.
func (e *tokenExpiry) use(token string, issued int64, now time.Time) bool {
	age := now.Sub(time.Unix(issued, 0))
	if age < tokenLifetime-tokenIdleTimeout {
		return true
	}
	e.mu.Lock()
	defer e.mu.Unlock()
	idle := func(_ string, last time.Time) bool { return now.Sub(last) >= tokenIdleTimeout }
	if now.Sub(e.swept) >= tokenIdleTimeout {
		maps.DeleteFunc(e.used, idle)
		e.swept = now
	}
	last, extended := e.used[token]
	if age >= tokenLifetime && idle(token, last) {
		return false
	}
	if e.used == nil {
		e.used = map[string]time.Time{}
	}
	if extended || len(e.used) < maxExtendedTokens {
		e.used[token] = now
	}
	return true
}
