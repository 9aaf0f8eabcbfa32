package kvservice

import (
	"slices"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/fairshare"
)

// backlog holds the requests of a stream that wait for its tenant's share. They count against the
// stream's limits. The reader does not wait with them, so it still sees pings and urgent requests.
type backlog struct {
	tenant  fairshare.Tenant
	running sync.WaitGroup // the goroutine that submits calls

	mu    sync.Mutex
	calls []ranges.Call // oldest first; the goroutine runs until it has emptied the list
}

// tenantOf returns the tenant of a new stream. Each anonymous stream is a tenant of its own.
func (k *Service) tenantOf(user string) fairshare.Tenant {
	if user == "" {
		return fairshare.Tenant{Stream: k.anonymous.Add(1)}
	}
	return fairshare.Tenant{User: user}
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
	if c.node {
		c.noteForwarded(batch)
	} else {
		batch = c.holdBack(batch)
	}
	c.k.cfg.Submit(batch)
}

// noteForwarded reports the keyspaces of requests that have waited for their share on another node.
func (c *stream) noteForwarded(batch []ranges.Call) {
	var last []byte
	for _, call := range batch {
		if head, _, ok := kv.CutKeyspaceKey(call.Request.Key); ok && !slices.Equal(head, last) {
			c.k.cfg.Scheduler.NoteForwarded(head[1 : len(head)-1])
			last = head
		}
	}
}

// holdBack moves the requests that must wait to the backlog, and returns the others.
func (c *stream) holdBack(batch []ranges.Call) []ranges.Call {
	b, scheduled := &c.backlog, 0
	for _, call := range batch {
		if !unscheduled(call.Request) {
			scheduled++
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	granted, empty := 0, len(b.calls) == 0
	if empty {
		granted = c.k.cfg.Scheduler.Take(b.tenant, scheduled)
	}
	if granted == scheduled {
		return batch
	}
	now := batch[:0]
	for _, call := range batch {
		switch {
		case unscheduled(call.Request):
			now = append(now, call)
		case granted > 0:
			now = append(now, call)
			granted--
		default:
			b.calls = append(b.calls, call)
		}
	}
	if empty {
		b.running.Go(c.drainBacklog)
	}
	return now
}

// drainBacklog submits the backlog as the scheduler allows, until it is empty. If the stream ends,
// the remaining requests fail without running, which releases their memory.
func (c *stream) drainBacklog() {
	b := &c.backlog
	for more := true; more; {
		b.mu.Lock()
		calls := b.calls // the reader only appends
		b.mu.Unlock()
		n, err := c.k.cfg.Scheduler.Wait(c.ctx, b.tenant, len(calls))
		if err == nil {
			calls = calls[:n]
			c.submitDelayed(calls)
		} else {
			for _, call := range calls {
				call.Done(&kv.Response{Code: kv.CodeUnavailable, Message: "the stream has ended"})
			}
		}
		b.mu.Lock()
		clear(b.calls[:len(calls)])
		b.calls = b.calls[len(calls):]
		more = len(b.calls) > 0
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
	c.k.cfg.Submit(calls)
}
