package server

import (
	"bytes"
	"context"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// maxProxiedSnapshots limits the requests that wait or run.
	maxProxiedSnapshots = 1024
	// A request gets proxyTimeout, which outlasts a range's pause between holds, and proxyTrips
	// round trips between nodes. The client then asks again.
	proxyTimeout, proxyTrips = 1500 * time.Millisecond, 8
)

// snapshotProxy serves kv.VerbChooseSnapshot with a client of the cluster; see
// client/core/snapshot_hold.go.
type snapshotProxy struct {
	n     *node
	slots chan struct{}
	queue chan proxiedSnapshot
}

type proxiedSnapshot struct {
	req  *kv.Request
	done func(*kv.Response)
}

func newSnapshotProxy(n *node) *snapshotProxy {
	return &snapshotProxy{
		n: n, slots: make(chan struct{}, maxProxiedSnapshots),
		queue: make(chan proxiedSnapshot, maxProxiedSnapshots),
	}
}

// submit starts a request. It never blocks.
func (p *snapshotProxy) submit(req *kv.Request, done func(*kv.Response)) {
	select {
	case p.slots <- struct{}{}:
		p.queue <- proxiedSnapshot{req, done}
	default:
		done(&kv.Response{ID: req.ID, Code: kv.CodeOverloaded})
	}
}

// run serves requests until ctx is done. It opens its client on first use.
func (p *snapshotProxy) run(ctx context.Context) error {
	var c *client.Client
	var serving sync.WaitGroup
	for {
		select {
		case <-ctx.Done():
			if serving.Wait(); c != nil {
				_ = c.Close()
			}
			return nil
		case r := <-p.queue:
			if c == nil {
				c, _ = p.n.openClient(ctx) // after a failure, the caller asks again
			}
			own := c
			serving.Go(func() {
				resp := p.serve(ctx, own, r.req)
				resp.ID = r.req.ID
				<-p.slots
				r.done(resp)
			})
		}
	}
}

func (p *snapshotProxy) serve(ctx context.Context, c *client.Client, req *kv.Request) *kv.Response {
	again := &kv.Response{Code: kv.CodeLocked, Message: "no current snapshot was found yet"}
	if c == nil {
		return again
	}
	ctx, cancel := context.WithTimeout(ctx, proxyTimeout+proxyTrips*p.n.distance())
	defer cancel()
	checks := make([]kv.Check, len(req.Checks)) // queued requests may outlive the caller's frame
	for i, check := range req.Checks {
		checks[i] = kv.Check{Key: bytes.Clone(check.Key), End: bytes.Clone(check.End)}
	}
	r, _ := friend.Of(c).Env().Do(ctx, &kv.Request{
		Verb: kv.VerbNodeRead, Flags: kv.FlagKeysOnly | kv.FlagBrief, Key: checks[0].Key,
		Checks: checks, Age: req.Timestamp,
	})
	if r.Code == kv.CodeUnavailable {
		return again
	}
	return &kv.Response{Code: r.Code, Message: r.Message, Timestamp: r.Timestamp}
}
