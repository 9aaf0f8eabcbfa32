package kvservice

import (
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// A large request or response has its own claim on the node's budget. Without memory it is refused,
// and the client retries it, so nothing waits behind it for longer than its upload and a second.
// Small ones share their stream's claim.

const (
	// borrowedUnit is the memory that a stream has for small messages without any claim, and the
	// step in which its claim changes. Most requests thus do not touch the budget.
	borrowedUnit = 256 << 10
)

// newClaim returns a claim of the user who sent the request, or for whom a node has forwarded it.
func (p *pending) newClaim(s membudget.Stage) *membudget.Claim {
	claim := p.stream.conn.Claim(s)
	if p.stream.node {
		claim.SetUser(string(p.request.User()))
	}
	return claim
}

// reserveRequest gives a large request its own claim, or returns a refusal.
func (p *pending) reserveRequest(in membudget.Frame) *kv.Response {
	p.size = p.request.Size()
	n := p.size + membudget.ElementBytes*(2+len(p.request.Ops)+len(p.request.Checks))
	if n <= membudget.Small {
		p.weight = n
		return nil
	}
	p.write = p.newClaim(membudget.Write)
	if p.request.Urgent() {
		p.write.Add(n)
		return nil
	}
	return in.ReserveWrite(p.stream.ctx, p.write, n)
}

// Reserve implements kv.Reserver. It leaves small responses to pending.done.
func (p *pending) Reserve(n int) *kv.Response {
	if n <= max(p.reserved, membudget.Small) {
		return nil
	}
	if p.claim == nil {
		p.claim = p.newClaim(membudget.Native)
	}
	refusal := p.claim.GrowOrRefuse(n - p.reserved)
	if refusal == nil {
		p.reserved = n
	}
	return refusal
}

// charge counts n bytes of small messages if they fit, or if force is set. It always does for a
// node, which limits the calls that it forwards. The caller holds c.mu.
func (c *stream) charge(n int, force bool) bool {
	switch more := ((c.bytes+n)/borrowedUnit - c.bytes/borrowedUnit) * borrowedUnit; {
	case more == 0:
	case force || c.node:
		c.claim.Add(more)
	case c.claim.TryGrow(more) != nil:
		return false
	}
	c.bytes += n
	return true
}

// enter admits a request if it fits the stream's limits. It does if no other is in flight. If only
// the node lacks the memory, it admits the request as refused, so that the stream is still read.
func (c *stream) enter(p *pending) bool {
	urgent := p.weight == 0 || p.request.Verb == verbPing || p.request.Urgent()
	c.mu.Lock()
	defer c.mu.Unlock()
	full := c.bytes+p.weight > max(c.k.maxStreamBytes, borrowedUnit)
	if c.requests >= maxStreamRequests || full && !urgent && !c.node {
		return false
	}
	if !c.charge(p.weight, urgent) {
		p.refusal, p.weight = c.k.cfg.Memory.Refusal(p.weight), 0
	}
	c.requests++
	return true
}

// admit blocks until the request fits the limits.
func (c *stream) admit(p *pending) error {
	for !c.enter(p) {
		select {
		case <-c.sent:
		case <-c.ctx.Done():
			return status.FromContextError(c.ctx.Err()).Err()
		}
	}
	return nil
}

// leave releases the requests whose responses have been sent or dropped.
func (c *stream) leave(list ...queuedResponse) {
	weight := 0
	for _, q := range list {
		weight += q.weight
		q.claim.Release()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.requests -= len(list)
	c.client.End(len(list))
	c.charge(-weight, true)
}
