package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// One segment can cover thousands of adjacent dormant ranges that a node holds (proto/kv/watch.go).
// A watch then costs in proportion to the ranges that are in use. When a range wakes, its segment
// splits around it, and the parts are joined again after it has gone to sleep.
//
// The cache says which ranges are dormant. A wrong hint costs a round trip, and the node's response
// corrects it.

// rejoinAfter is the pause after a node has refused a joined segment. The cache may be wrong about
// that node's replicas, and the next attempt would then fail too.
const rejoinAfter = time.Minute

// reach returns how far one subscription at n can cover p, which starts in e. n is 0 if the node is
// not known yet.
func (c *Core) reach(p *segment, e *entry, n ids.NodeID) (end []byte) {
	p.ranges, end = 1, e.end()
	if !e.dormant {
		return end
	}
	c.cache.overlapping(end, p.end, func(next *entry) bool {
		if !next.dormant || next.suspect || n != 0 && !next.holds(n) ||
			!bytes.Equal(next.start, end) {
			return false
		}
		p.ranges, end = p.ranges+1, next.end()
		return p.ranges < kv.MaxDormantRanges
	})
	return end
}

// noteDormancy records whether dormant replicas serve a subscription, from its first response.
func (c *Core) noteDormancy(p *segment, r *kv.Response) {
	if p.joined {
		return
	}
	p.dormant = r.Count == kv.Dormant
	if e := c.cache.find(p.start, false); e != nil {
		e.dormant = p.dormant
	}
}

// splitAtAwake handles the end of a subscription, if one of its ranges is not dormant after all.
// It returns false if the segment must be retried like any other.
func (c *Core) splitAtAwake(now time.Duration, from ids.NodeID, p *segment, r *kv.Response) bool {
	if r.Code != kv.CodeWrongRange {
		return false
	}
	key := p.start
	if r.Count == kv.Dormant {
		key = r.ResumeKey
	}
	e := c.cache.find(key, false)
	if e == nil || !e.dormant {
		return false
	}
	// Each such response clears a hint, so the segment needs no backoff.
	e.dormant = false
	// The rest stays on this node, because another would first have to compare all its marks.
	if rest := c.cache.find(e.end(), false); p.joined && bytes.Compare(e.end(), p.end) < 0 &&
		rest != nil && rest.dormant && rest.holds(from) {
		rest.leader = from
	}
	w, refusedJoin := p.watch, p.grown && !p.joined
	if c.route(now, p); refusedJoin {
		i, found := slices.BinarySearchFunc(w.segments, e.start,
			func(q *segment, key []byte) int { return bytes.Compare(q.start, key) })
		if found {
			w.segments[i].apart = now + rejoinAfter
		}
	}
	return true
}

// joinsDormant reports whether p's subscription can take over that of its successor q. The result
// resumes at the lower of their versions, so neither may have received a change above that.
func (c *Core) joinsDormant(now time.Duration, p, q *segment) bool {
	if !p.dormant || !q.dormant || now < q.apart || p.ranges+q.ranges > kv.MaxDormantRanges ||
		max(p.changed, q.changed) > min(p.at, q.at) {
		return false
	}
	held := true
	if p.feed != q.feed {
		next := q.start
		c.cache.overlapping(q.start, q.end, func(e *entry) bool {
			held, next = bytes.Compare(e.start, next) <= 0 && e.holds(p.feed.node), e.end()
			return held
		})
		held = held && bytes.Compare(next, q.end) >= 0
	}
	return held
}
