package core

import (
	"bytes"
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A span of many ranges gets its timestamps with one request per node (kv.VerbNodeTimestamp). A
// node runs the timestamp request of each range that it leads, and returns the highest result and
// the spans for which it holds. That is all that the argument in span.go needs.
//
// These requests are not retried. Whatever their responses do not cover is then requested range by
// range, which handles moved leaders and failed nodes.

// defaultNodeTimestampsFrom is the default of Config.NodeTimestampsFrom. Below it, the requests for
// all ranges take one round trip and share a few frames anyway. One lookup normally reaches it,
// because a client with an empty cache knows no more of the span.
const defaultNodeTimestampsFrom = lookupRanges / 2

// askNodes sends a request for the rest of the span to each of its known leaders that has not had
// one, if that is worthwhile. A response covers uncached ranges too, so an empty cache costs a few
// lookups to find the leaders, and not one for each part of the span.
func (c *Core) askNodes(now time.Duration, op *operation) {
	ranges, leaders := op.visited, map[ids.NodeID]bool{}
	c.cache.overlapping(op.cursor, op.end, func(e *entry) bool {
		ranges, leaders[e.leader] = ranges+1, true
		return true
	})
	if ranges < cmp.Or(c.cfg.NodeTimestampsFrom, defaultNodeTimestampsFrom) {
		return
	}
	var requests []*subrequest
	for _, n := range slices.Sorted(maps.Keys(leaders)) {
		if n != 0 && c.healthy(now, n) && !slices.Contains(op.asked, n) {
			l := &subrequest{node: n}
			c.initSub(l, op, &kv.Request{Verb: kv.VerbNodeTimestamp, Key: op.cursor, End: op.end})
			requests, op.asked = append(requests, l), append(op.asked, n)
		}
	}
	op.pending, op.asking = append(op.pending, requests...), op.asking+len(requests)
	for _, l := range requests {
		c.dispatch(now, l)
	}
}

// askNode is dispatch for a request to a node.
func (c *Core) askNode(now time.Duration, l *subrequest) {
	if l.relayed() {
		c.relay(now, l)
		return
	}
	healthy := c.healthy(now, l.node)
	if !healthy {
		// A distant node may only be slow to connect, so a later probe may ask it again.
		l.op.asked = slices.DeleteFunc(l.op.asked, func(n ids.NodeID) bool { return n == l.node })
	}
	if l.sent || !healthy {
		c.nodeAnswered(now, l, &kv.Response{Code: kv.CodeUnavailable})
		return
	}
	c.send(now, l, l.node, false)
}

// nodeAnswered handles the end of a request to a node, whatever its outcome.
func (c *Core) nodeAnswered(now time.Duration, l *subrequest, r *kv.Response) {
	op := l.op
	if l.relayed() {
		c.relayAnswered(now, l, r)
		return
	}
	c.drop(l)
	if r.Code == kv.CodeOK {
		op.highest, op.covered = max(op.highest, r.Timestamp), append(op.covered, r.Spans()...)
		if r.More && bytes.Compare(r.ResumeKey, l.req.Key) > 0 {
			l.req.Key, l.sent = r.ResumeKey, false
			c.dispatch(now, l)
			return
		}
	}
	op.pending = slices.DeleteFunc(op.pending, func(o *subrequest) bool { return o == l })
	if op.asking--; op.asking > 0 {
		return
	}
	slices.SortFunc(op.covered, func(a, b kv.Check) int { return bytes.Compare(a.Key, b.Key) })
	c.coverMore(now, op)
}

// nextGap advances the cursor past what the nodes have covered, and reports whether keys remain.
func (op *operation) nextGap() bool {
	for len(op.covered) > 0 && bytes.Compare(op.covered[0].Key, op.cursor) <= 0 {
		op.cursor, op.covered = maxKey(op.cursor, op.covered[0].End), op.covered[1:]
	}
	return bytes.Compare(op.cursor, op.until) < 0
}
