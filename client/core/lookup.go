package core

import (
	"bytes"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// lookup is a range lookup in flight, with the subrequests waiting for it.
type lookup struct {
	token   uint64
	key     []byte
	reverse bool
	suspect *entry // the cached range that may be stale; nil if the key is not cached
	waiters subQueue
}

// lookup makes a subrequest wait until its range has been looked up. Subrequests with the same key
// or the same stale range share a lookup. If maxLookups are in flight, the subrequest queues and
// later checks the cache again.
func (c *Core) lookup(now time.Duration, l *subrequest) {
	c.leaveGate(l)
	key, reverse := l.routeKey(), l.reverse()
	stale := c.cache.find(key, reverse)
	l.state = subLookup
	c.setTimer(l, 0)
	for _, q := range c.lookups {
		same := bytes.Equal(q.key, key) && q.reverse == reverse
		if same || (stale != nil && q.suspect == stale) {
			l.hops++
			q.waiters.push(l)
			return
		}
	}
	if len(c.lookups) >= maxLookups {
		c.queued.push(l)
		return
	}
	// After any failure, the node's cache may be what has misled this subrequest. But if
	// no fresh route could be found, a cached one is better than none.
	fresh := stale != nil || l.hops+l.pauses > 0 && !l.lookupFailed
	l.hops++
	c.startLookup(l, stale, fresh).waiters.push(l)
}

// refresh looks up a subrequest's range in the background while the subrequest keeps using the
// cached entry. Waiting for the lookup would rarely help: ranges seldom move when a leader fails,
// and the placement driver may have failed too, so the new leader usually responds first.
func (c *Core) refresh(l *subrequest) {
	e := c.cache.find(l.routeKey(), l.reverse())
	asked := slices.ContainsFunc(c.lookups, func(q *lookup) bool { return q.suspect == e })
	if e != nil && !asked && len(c.lookups) < maxLookups {
		c.startLookup(l, e, true)
	}
}

func (c *Core) startLookup(l *subrequest, stale *entry, fresh bool) *lookup {
	key, reverse := l.routeKey(), l.reverse()
	c.nextID++
	q := &lookup{token: c.nextID, key: key, reverse: reverse, suspect: stale}
	c.lookups = append(c.lookups, q)
	r := &adminpb.LookupRequest{Start: key, Reverse: reverse, Limit: 1, AcceptCached: !fresh}
	if end := l.op.call.spanEnd; end != nil && stale == nil {
		r.End, r.Limit = end, spanLookupRanges
	} else if !reverse {
		r.End, r.Limit = []byte{kv.EndPrefix}, lookupRanges
	}
	c.effects.Lookup(q.token, r)
	return q
}

// leaveLookup removes a subrequest from the lookup or window queue that holds it.
func (c *Core) leaveLookup(l *subrequest) {
	if l.state == subLookup || l.state == subWaits {
		l.unqueue()
	}
}

// LookupDone handles the result of a lookup.
func (c *Core) LookupDone(
	now time.Duration, token uint64, r *adminpb.LookupReply, err error,
) {
	c.now = now
	i := slices.IndexFunc(c.lookups, func(q *lookup) bool { return q.token == token })
	if i < 0 {
		return
	}
	q := c.lookups[i]
	c.lookups = slices.Delete(c.lookups, i, i+1)
	for _, info := range r.GetRanges() {
		// The client may have noticed a leader's failure before the placement driver did.
		leader := ids.NodeID(info.GetLeaderNode())
		if !c.healthy(now, leader) {
			leader = 0
		}
		c.cache.merge(info.GetDescriptor_(), leader)
	}
	// The reply may be older than the cached descriptor. In that case, retry with the cached one
	// even though it was suspect.
	if e := c.cache.find(q.key, q.reverse); e != nil {
		e.suspect = false
	}
	for l := q.waiters.pop(); l != nil; l = q.waiters.pop() {
		l.state, l.lookupFailed = subIdle, err != nil
		if err != nil {
			l.last = "looking up the range: " + err.Error()
			c.pause(now, l, 0)
			continue
		}
		if len(r.GetRanges()) == 0 {
			l.last = "looking up the range: not found on any node"
		}
		c.again(now, l)
	}
	c.dequeue(now)
	c.finish(now)
}

// dequeue resumes queued subrequests while lookup slots are free. A subrequest whose range has been
// cached in the meantime needs no slot. The rest of the queue is not examined, so the cost does not
// grow with its length.
func (c *Core) dequeue(now time.Duration) {
	for len(c.lookups) < maxLookups {
		l := c.queued.pop()
		if l == nil {
			return
		}
		l.state = subIdle
		c.dispatch(now, l)
	}
}

// learn adds the descriptors of a response to the cache.
func (c *Core) learn(marshalled [][]byte) {
	for _, b := range marshalled {
		d := &metapb.RangeDescriptor{}
		if proto.Unmarshal(b, d) == nil {
			c.cache.merge(d, 0)
		}
	}
}
