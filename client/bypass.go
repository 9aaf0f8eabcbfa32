package client

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// maxBypassQueue limits the requests queued for a node's second stream.
	maxBypassQueue = 256
	// bypassIdleTimeout is how long that stream stays open without requests.
	bypassIdleTimeout = 10 * time.Second
)

var _ core.Bypasser = (*effects)(nil)

// Bypass sends a ping or heartbeat on a second stream, which it opens on demand. HTTP/2 interleaves
// streams, so the request overtakes a large message on the first.
func (e *effects) Bypass(n ids.NodeID, r *kv.Request) {
	c := (*Client)(e)
	p := c.peerLocked(n)
	if c.mu.closed {
		return
	}
	if p.bypass == nil {
		queue := make(chan kv.Request, maxBypassQueue)
		p.bypass = queue
		c.running.Go(func() {
			p.runBypass(queue)
			c.mu.Lock()
			defer c.mu.Unlock()
			p.bypass = nil
		})
	}
	select {
	case p.bypass <- *r:
	default: // dropped; another ping or heartbeat will follow
	}
}

// runBypass sends queued requests on the second stream until it is idle or fails. Failures are not
// reported, because only the main stream is used to determine whether the node is reachable.
func (p *peer) runBypass(queue <-chan kv.Request) {
	c := p.client
	ctx, cancel := context.WithCancel(c.ctx)
	defer cancel()
	s, err := c.race(ctx, opening{node: p.id, method: streamMethod}, c.directory.routes(p.id), true)
	if err != nil {
		return
	}
	c.running.Go(func() {
		defer s.end()
		defer cancel()
		var in inbox
		for {
			f, err := in.next(s)
			if err != nil || f.Kind == kv.FrameLeaving || f.Kind == kv.FrameRequests {
				return
			}
			c.received(p.id, &kv.Frame{Stamp: f.Stamp})
		}
	})
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(bypassIdleTimeout):
			return
		case r := <-queue:
			f := kv.Frame{
				Kind: kv.FrameRequests, Requests: []kv.Request{r},
				Stamp: hlc.Timestamp(c.stamp.Load()),
			}
			if sendFrame(s, &f) != nil {
				return
			}
		}
	}
}
