package client

import (
	"bytes"
	"context"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// prefetchRanges is how many ranges a prefetch returns, like the core's own lookups.
const prefetchRanges = 64

// prefetch is a lookup that Open sends together with its first request, before it knows the
// cluster's ID. It is used only if that request succeeds, at the same endpoint.
type prefetch struct {
	key   []byte
	done  chan struct{}        // closed once it has ended
	reply *adminpb.LookupReply // nil after a failure
}

// WithPrefetch makes Open look up the ranges of some internal keys while it connects. That saves
// the first call to each of them a round trip.
func (internalFuncs) WithPrefetch(keys [][]byte) Option {
	return func(o *options) { o.prefetch = keys }
}

// startPrefetches looks up internal keys at an endpoint.
func (c *Client) startPrefetches(addr string, keys [][]byte) (started []*prefetch) {
	for _, key := range keys {
		p := &prefetch{key: key, done: make(chan struct{})}
		started = append(started, p)
		r := &adminpb.LookupRequest{
			Start: key, End: []byte{kv.EndPrefix}, Limit: prefetchRanges, AcceptCached: true,
		}
		send := func(ctx context.Context, a adminpb.AdminClient) (err error) {
			p.reply, err = a.Lookup(ctx, r)
			return err
		}
		c.running.Go(func() {
			defer close(p.done)
			_ = c.adminAt(c.ctx, addr, send) // after a failure, the core's own lookup is sent
		})
	}
	return started
}

// keepPrefetches makes prefetches available to lookups, if their endpoint has answered Open.
func (d *directory) keepPrefetches(addr string, all []*prefetch) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.mu.good == addr {
		d.mu.prefetches = all
	}
}

// takePrefetch returns the prefetch that may answer a lookup, or nil. Each is used only once.
func (d *directory) takePrefetch(r *adminpb.LookupRequest) *prefetch {
	d.mu.Lock()
	defer d.mu.Unlock()
	i := slices.IndexFunc(d.mu.prefetches,
		func(p *prefetch) bool { return bytes.HasPrefix(r.GetStart(), p.key) })
	if i < 0 || r.GetReverse() || !r.GetAcceptCached() {
		return nil
	}
	p := d.mu.prefetches[i]
	d.mu.prefetches = slices.Delete(d.mu.prefetches, i, i+1)
	return p
}

// awaitPrefetch returns the reply of a prefetch that answers a lookup, or nil. The endpoint has
// just answered, so it is given the time to forward the prefetch to a distant placement driver.
func (c *Client) awaitPrefetch(r *adminpb.LookupRequest) *adminpb.LookupReply {
	p := c.directory.takePrefetch(r)
	if p == nil {
		return nil
	}
	select {
	case <-p.done:
	case <-time.After(maxRoundTrip + lookupHedge):
		return nil
	}
	for _, info := range p.reply.GetRanges() {
		if info.GetDescriptor_().Holds(r.GetStart()) {
			for _, n := range p.reply.GetNodes() {
				c.directory.learn(n)
			}
			return p.reply
		}
	}
	return nil
}
