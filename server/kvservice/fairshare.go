package kvservice

import (
	"bytes"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/fairshare"
)

// backlog holds the requests of a stream that wait for their tenant's share. They count against the
// stream's limits. The reader does not wait with them, so it still sees pings, urgent requests, and
// those that a node forwards for other tenants.
type backlog struct {
	// tenant is the client's. For a node, it is that of the last forwarded request. It is owned by
	// the reader.
	tenant  fairshare.Tenant
	client  fairshare.Tenant // immutable; unset for a node
	running sync.WaitGroup   // a goroutine for each entry of calls, which runs until it is empty

	mu    sync.Mutex
	calls map[fairshare.Tenant][]ranges.Call // oldest first
}

// unscheduled reports whether a request starts at once. Others may be blocked until an urgent
// request runs, and a client abandons a node that does not answer its pings. A lock or reservation
// must not be overtaken by its release, which is urgent.
func unscheduled(r *kv.Request) bool {
	return r.Urgent() || r.Verb == verbPing || r.Verb == kv.VerbLock || r.Verb == kv.VerbReserve
}

// start submits the requests that may start now, and adds the others to the backlog. It overwrites
// batch.
func (c *stream) start(batch []ranges.Call) {
	if !c.node {
		c.run(c.holdBack(batch[:0], batch))
		return
	}
	now := batch[:0]
	for len(batch) > 0 {
		name, user := forwardedFor(batch[0].Request)
		n := 1
		for ; n < len(batch); n++ {
			nextName, nextUser := forwardedFor(batch[n].Request)
			if !bytes.Equal(nextName, name) || !bytes.Equal(nextUser, user) {
				break
			}
		}
		if name == nil && user == nil {
			now = append(now, batch[:n]...)
		} else {
			if t := &c.backlog.tenant; string(name) != t.Keyspace || string(user) != t.User {
				*t = forwardedTenant(name, user)
			}
			now = c.holdBack(now, batch[:n])
		}
		batch = batch[n:]
	}
	c.run(now)
}

// forwardedFor returns the keyspace and the user of a node's request. Both are nil if the leader
// does not schedule it.
func forwardedFor(r *kv.Request) (keyspace, user []byte) {
	if head, _, ok := kv.CutKeyspaceKey(r.Key); ok {
		return head[1 : len(head)-1], r.User()
	}
	if r.Verb == kv.VerbScan {
		return nil, r.User()
	}
	return nil, nil
}

func forwardedTenant(keyspace, user []byte) fairshare.Tenant {
	return fairshare.Tenant{Keyspace: string(keyspace), User: string(user), Forwarded: true}
}

// scanTenant returns the tenant of a scan of user keys, and false for any other request.
func (c *stream) scanTenant(r *kv.Request) (fairshare.Tenant, bool) {
	switch {
	case r.Verb != kv.VerbScan || len(r.Key) == 0 || r.Key[0] != kv.UserPrefix:
		return fairshare.Tenant{}, false
	case c.node:
		return forwardedTenant(nil, r.User()), true
	}
	return c.backlog.client, true
}

// noteScan reports the arrival of a scan to the scheduler.
func (c *stream) noteScan(r *kv.Request) {
	if t, ok := c.scanTenant(r); ok {
		c.k.cfg.Scheduler.ScanArrived(t)
	}
}

// limitPages shortens the pages of the scans that are about to start, if the node is congested.
func (c *stream) limitPages(calls []ranges.Call) {
	for _, call := range calls {
		if t, ok := c.scanTenant(call.Request); ok {
			call.Request.SetPageBytes(c.k.cfg.Scheduler.PageBytes(t, call.Request.PageBytes()))
		}
	}
}

// chargeShare charges the tenant of a request that has moved so many bytes.
func (p *pending) chargeShare(bytes int) {
	c, r := p.stream, p.request
	cost := fairshare.Cost(bytes, len(r.Ops)+len(r.Checks)+p.trace.TakeVisitedKeys())
	if cost += requestsIn(r) - 1; cost == 0 {
		return
	}
	t := c.backlog.client
	if c.node {
		keyspace, user := forwardedFor(r)
		if keyspace == nil && user == nil {
			return
		}
		t = forwardedTenant(keyspace, user)
	}
	c.k.cfg.Scheduler.Charge(t, cost)
}

// holdBack moves the current tenant's requests that must wait to the backlog, and appends the
// others to now.
func (c *stream) holdBack(now, batch []ranges.Call) []ranges.Call {
	b, scheduled := &c.backlog, 0
	for _, call := range batch {
		if !unscheduled(call.Request) {
			scheduled++
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	t, granted := b.tenant, 0
	waiting, draining := b.calls[t]
	if !draining {
		granted = c.k.cfg.Scheduler.Take(t, scheduled)
	}
	if granted == scheduled {
		return append(now, batch...)
	}
	for _, call := range batch {
		switch {
		case unscheduled(call.Request):
			now = append(now, call)
		case granted > 0:
			now = append(now, call)
			granted--
		default:
			waiting = append(waiting, call)
		}
	}
	if b.calls == nil {
		b.calls = map[fairshare.Tenant][]ranges.Call{}
	}
	if b.calls[t] = waiting; !draining {
		b.running.Go(func() { c.drainBacklog(t) })
	}
	return now
}

// drainBacklog submits a tenant's backlog as the scheduler allows, until it is empty. If the stream
// ends, the remaining requests fail without running, which releases their memory.
func (c *stream) drainBacklog(t fairshare.Tenant) {
	b := &c.backlog
	for more := true; more; {
		b.mu.Lock()
		calls := b.calls[t] // the reader only appends
		b.mu.Unlock()
		n, err := c.k.cfg.Scheduler.Wait(c.ctx, t, len(calls))
		if err == nil {
			calls = calls[:n]
			c.submitDelayed(calls)
		} else {
			for _, call := range calls {
				call.Done(&kv.Response{Code: kv.CodeUnavailable, Message: "the stream has ended"})
			}
		}
		b.mu.Lock()
		all := b.calls[t]
		clear(all[:len(calls)])
		if more = len(all) > len(calls); more {
			b.calls[t] = all[len(calls):]
		} else {
			delete(b.calls, t)
		}
		b.mu.Unlock()
	}
}

func (c *stream) submitDelayed(calls []ranges.Call) {
	now := c.k.cfg.Activity.Now()
	for _, call := range calls {
		if r := call.Request; r.Verb.Reads() { // or the delay would count as reading
			r.Trace.Enter(reqtrace.Apply, now)
		}
	}
	c.limitPages(calls)
	c.k.cfg.Submit(calls)
}
