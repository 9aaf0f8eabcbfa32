package core

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A client sends kv.VerbCollectClocks to one nearby node, which collects for all its callers
// (clocks.go). So a client needs no current list of nodes, no connection to the others and no
// permission. It runs a round itself only if the nodes that it can reach do not know the verb.

// refusalLasts is how long a node that did not know the verb is not asked again.
const refusalLasts = 10 * time.Second

// NodeLister is an Effects that knows the cluster's nodes. Without it, the core uses those that it
// has met.
type NodeLister interface {
	// Nodes returns a new slice, with the node that is likely to be nearest first.
	Nodes() []ids.NodeID
}

func (c *Core) knownNodes() []ids.NodeID {
	if lister, ok := c.effects.(NodeLister); ok {
		return lister.Nodes()
	}
	nodes := slices.Collect(maps.Keys(c.links))
	c.cache.overlapping([]byte{kv.UserPrefix}, []byte{kv.EndPrefix}, func(e *entry) bool {
		nodes = append(nodes, e.replicas...)
		return true
	})
	slices.Sort(nodes)
	return slices.DeleteFunc(slices.Compact(nodes), func(n ids.NodeID) bool { return n == 0 })
}

// anyNode is the node of a relayed request until its first attempt.
const anyNode = ^ids.NodeID(0)

// beginCollect begins a kv.VerbCollectClocks call.
func (c *Core) beginCollect(now time.Duration, op *operation) {
	if op.page.req.ClocksMode() == kv.ClocksHere {
		c.joinRound(now, &op.page)
		return
	}
	op.page.node = cmp.Or(op.call.node, anyNode)
	c.dispatch(now, &op.page)
}

// relayed reports whether any node may serve the subrequest.
func (l *subrequest) relayed() bool {
	return l.req.Verb == kv.VerbCollectClocks && l.req.ClocksMode() == kv.ClocksCollect
}

// relay is dispatch for a relayed request. It tries each node once, healthy ones first, and then
// backs off. Earlier attempts stay valid.
func (c *Core) relay(now time.Duration, l *subrequest) {
	refused, nodes := false, c.knownNodes()
	if len(nodes) == 0 {
		c.lookup(now, l) // its reply names some
		return
	}
	nodes = slices.DeleteFunc(nodes, func(n ids.NodeID) bool {
		at, old := c.clocks.refused[n]
		old = old && now-at < refusalLasts
		refused = refused || old
		return old || slices.Contains(l.op.asked, n)
	})
	n := c.nearestHealthy(now, nodes)
	switch {
	case n != 0:
	case refused:
		c.joinRound(now, l)
		return
	case len(nodes) > 0:
		n = nodes[0]
	default:
		l.op.asked = nil
		c.pause(now, l, 0)
		return
	}
	l.node = n
	if c.send(now, l, n, false); l.state == subSent {
		l.op.asked = append(l.op.asked, n)
	}
}

// nearestHealthy returns the first healthy node, unless another is much nearer, or 0. It opens no
// stream to find that out.
func (c *Core) nearestHealthy(now time.Duration, nodes []ids.NodeID) ids.NodeID {
	const muchNearer = 2 * time.Millisecond
	var best *link
	for _, n := range nodes {
		if !c.healthy(now, n) || best != nil && c.links[n] == nil {
			continue
		}
		k := c.link(n)
		if c.measure(now, k); best == nil || k.rtt > 0 && k.rtt+muchNearer < best.rtt {
			best = k
		}
	}
	if best == nil {
		return 0
	}
	return best.node
}

// relayAnswered handles a node's response to a relayed request.
func (c *Core) relayAnswered(now time.Duration, l *subrequest, r *kv.Response) {
	// The response to a superseded attempt can complete the call, but does not trigger a retry.
	current := l.state == subSent && l.attempt(l.awaited).id == 0
	switch r.Code {
	case kv.CodeUnknownVerb:
		if current {
			if c.clocks.refused == nil {
				c.clocks.refused = map[ids.NodeID]time.Duration{}
			}
			c.clocks.refused[l.node] = now
			c.dispatch(now, l)
		}
	case kv.CodeUnavailable, kv.CodeOverloaded:
		if current {
			l.note(l.node, orElse(r.Message, "temporarily unavailable"))
			c.pause(now, l, time.Duration(r.RetryAfterMillis)*time.Millisecond)
		}
	default:
		c.Stamp(now, r.Timestamp)
		own := *r
		own.Timestamp = c.stamp // the client may have seen an expiry on a node that was spared
		c.end(l.op, &own)
	}
}

// callNode sends one attempt of a request to a node. done gets CodeUnavailable if the node fails.
func (c *Core) callNode(
	now time.Duration, n ids.NodeID, r *kv.Request, deadline time.Duration, done func(*kv.Response),
) {
	c.begin(now, &Call{Request: *r, Deadline: deadline, Done: done, node: n})
}
