package kvservice

import (
	"context"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/admission"
	"github.com/flotilla-kv/flotilla/server/proxy"
)

// NodeAgent is the user agent of nodes that act as clients of their own cluster, to clean up after
// other clients and to forward etcd requests. They are exempt from rate limits.
const NodeAgent = "flotilla-node"

// isNode reports whether a stream was opened by a node. An authenticated user cannot claim to be
// one; without authentication, all callers are trusted anyway.
func isNode(ctx context.Context, caller *access.Caller) bool {
	agent := userAgent(ctx)
	return caller == nil && len(agent) == 1 && strings.HasPrefix(agent[0], NodeAgent+" ")
}

// userAgent returns that of a stream's client, even if another node forwards the stream.
func userAgent(ctx context.Context) []string {
	if agent := metadata.ValueFromIncomingContext(ctx, proxy.AgentKey); len(agent) > 0 {
		return agent
	}
	return metadata.ValueFromIncomingContext(ctx, "user-agent")
}

// RateRefusal returns the response to a request that exceeds the port's rate.
func RateRefusal(p *admission.Port) *kv.Response {
	return &kv.Response{
		Code: kv.CodeOverloaded, RetryAfterMillis: uint32(admission.BurstWindow.Milliseconds()),
		Message: fmt.Sprintf("rate limit exceeded: the node accepts %d requests per second per user (--user-rate)", p.Rate),
	}
}

// refuseRate counts a request, and returns an error response if it exceeds the rate. Nodes and
// urgent requests are exempt.
func (c *stream) refuseRate(req *kv.Request, now time.Time) *kv.Response {
	if c.k.port.Rate == 0 || c.node || req.Urgent() {
		return nil
	}
	if _, ok := c.k.port.Reserve(c.charged, now, requestsIn(req), 0); ok {
		return nil
	}
	return c.k.rateRefusal
}

// requestsIn returns how many requests a request counts as: one, or one for each get in it.
func requestsIn(req *kv.Request) int {
	gets := 0
	if req.Verb == kv.VerbNodeRead && req.Flags&kv.FlagKeysOnly == 0 {
		for i := range req.Checks {
			if len(req.Checks[i].End) == 0 {
				gets++
			}
		}
	}
	return max(gets, 1)
}

// Port returns the limits that the public API shares with the native protocol.
func (k *Service) Port() *admission.Port { return k.port }
