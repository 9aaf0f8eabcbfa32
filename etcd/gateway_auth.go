package etcd

import (
	"context"
	"net/http"
	"strconv"
	"strings"
	"sync"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/server/muxport"
)

// The JSON gateway calls the server over in-memory connections, which do not identify the HTTP
// client. Each call therefore carries an ID under which the gateway has registered the caller.

// gatewayKeyPrefix marks metadata that only the gateway may send.
const gatewayKeyPrefix = "flotilla-"

// callKey is the metadata key for the call ID.
const callKey = gatewayKeyPrefix + "call"

// tlsKey is "true" if the HTTP request used TLS, and "false" otherwise.
const tlsKey = gatewayKeyPrefix + "tls"

// gatewayCalls tracks the gateway calls in progress.
type gatewayCalls struct {
	mu      sync.Mutex
	last    uint64
	callers map[string]httpCaller
}

// httpCaller is the origin of a gateway call.
type httpCaller struct {
	by     *access.Caller // nil is unrestricted
	client *activity.Client
	peer   *peer.Peer
	writer *meteredWriter
}

func (c *gatewayCalls) begin(by httpCaller) (id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.callers == nil {
		c.callers = make(map[string]httpCaller)
	}
	c.last++
	id = strconv.FormatUint(c.last, 10)
	c.callers[id] = by
	return id
}

func (c *gatewayCalls) end(id string) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.callers, id)
}

// find returns the HTTP caller of a call that the gateway forwarded. passed is false if the
// call did not come from the gateway.
func (c *gatewayCalls) find(ctx context.Context) (by httpCaller, passed bool, err error) {
	if p, ok := peer.FromContext(ctx); !ok || p.Addr == nil || p.Addr.Network() != inMemory {
		return by, false, nil
	}
	md, _ := metadata.FromIncomingContext(ctx)
	c.mu.Lock()
	defer c.mu.Unlock()
	if id := md.Get(callKey); len(id) == 1 {
		if by, ok := c.callers[id[0]]; ok {
			return by, true, nil
		}
	}
	return by, true, status.Error(codes.Canceled, "etcdserver: the HTTP request for this gateway call has already ended")
}

// inMemory is the network name of net.Pipe.
const inMemory = "pipe"

// callID is the context key for the ID of a gateway call.
type callID struct{}

// authenticateHTTP rejects unauthenticated requests, except for logins, and registers the others.
func (s *Server) authenticateHTTP(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		ctx := httpCallContext(r.Context(), r)
		by, err := s.caller(ctx)
		if err != nil && r.URL.Path == "/v3/auth/authenticate" && r.TLS != nil {
			by, err = s.guest, nil
		}
		claim := s.cfg.Memory.ConnOf(ctx).Claim(membudget.Call)
		writer := &meteredWriter{ResponseWriter: w, claim: claim, flushed: signal.New()}
		writer.users.Add(1)
		defer writer.release()
		if err == nil {
			err = writer.readBody(r)
		}
		if err != nil {
			w.Header().Set("Content-Type", "application/json")
			w.WriteHeader(runtime.HTTPStatusFromCode(status.Code(err)))
			writeJSON(w, map[string]any{
				"error": status.Convert(err).Message(), "message": status.Convert(err).Message(),
				"code": status.Code(err),
			})
			return
		}
		call := httpCaller{by: by, writer: writer}
		call.peer, _ = peer.FromContext(ctx)
		if a, ok := call.peer.LocalAddr.(*muxport.Addr); ok {
			call.client = a.Client
		}
		id := s.calls.begin(call)
		defer s.calls.end(id)
		r = r.WithContext(context.WithValue(r.Context(), callID{}, id))
		next.ServeHTTP(writer, escapeTokens(r))
	})
}

// tokenHeaders are the headers that etcd's gateway turns into the metadata of a login token.
var tokenHeaders = []string{"Grpc-Metadata-Token", "Authorization", "Grpc-Metadata-Authorization"}

// escapeTokens returns a request whose tokens are printable ASCII, so that a damaged token fails
// like any other invalid one. The gateway would drop it, and the call would then run as the user
// of the client certificate.
func escapeTokens(r *http.Request) *http.Request {
	escaped := r
	for _, header := range tokenHeaders {
		for i, token := range r.Header.Values(header) {
			if !strings.ContainsFunc(token, func(c rune) bool { return c < ' ' || c > '~' }) {
				continue
			}
			if escaped == r {
				escaped = r.Clone(r.Context())
			}
			escaped.Header[header][i] = strconv.QuoteToASCII(token)
		}
	}
	return escaped
}

// httpCallContext returns a context in which an HTTP request looks like a gRPC call.
func httpCallContext(ctx context.Context, r *http.Request) context.Context {
	md := metadata.Pairs(hostKey, r.Host)
	for _, header := range tokenHeaders {
		md.Append(certs.AuthorizationKey, r.Header.Values(header)...)
	}
	return metadata.NewIncomingContext(peer.NewContext(ctx, muxport.PeerOf(r)), md)
}
