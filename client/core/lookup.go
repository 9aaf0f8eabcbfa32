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
	fresh := stale != nil || (l.hops+l.pauses > 0 || l.op.call.freshLookup) && !l.lookupFailed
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

// lookUpAhead starts a lookup in the background if one of the n ranges that follow a position in a
// call's span is not cached, so that the call need not wait when it gets there.
func (c *Core) lookUpAhead(op *operation, from []byte, n int) {
	n = min(n, spanWindow)
	key := c.walk(op, from, func(*entry, []byte, []byte) bool { n--; return n > 0 })
	reverse := op.page.reverse()
	asked := func(q *lookup) bool { return bytes.Equal(q.key, key) && q.reverse == reverse }
	if key == nil || len(c.lookups) >= maxLookups || slices.ContainsFunc(c.lookups, asked) {
		return
	}
	_, end := op.bounds()
	stale := c.cache.find(key, reverse)
	c.sendLookup(stale, &adminpb.LookupRequest{
		Start: key, End: end, Reverse: reverse, Limit: spanLookupRanges, AcceptCached: stale == nil,
	})
}

func (c *Core) startLookup(l *subrequest, stale *entry, fresh bool) *lookup {
	r := &adminpb.LookupRequest{
		Start: l.routeKey(), End: []byte{kv.EndPrefix}, Reverse: l.reverse(), Limit: lookupRanges,
		AcceptCached: !fresh,
	}
	if end := l.neededUntil(); end != nil && stale == nil {
		r.End, r.Limit = end, spanLookupRanges
	} else if r.Reverse {
		r.End = []byte{kv.SystemPrefix}
	}
	return c.sendLookup(stale, r)
}

// neededUntil returns where the span ends, in the order of the scan, if the call will soon need
// many of its ranges. Otherwise it returns nil.
func (l *subrequest) neededUntil() []byte {
	op := l.op
	verb := op.page.req.Verb
	if verb == kv.VerbDeleteRange || verb == kv.VerbRefresh && l != &op.page ||
		op.page.req.Ahead.Ranges >= fastGrowth {
		_, end := op.bounds()
		return end
	}
	return op.call.spanEnd
}

func (c *Core) sendLookup(stale *entry, r *adminpb.LookupRequest) *lookup {
	c.nextID++
	q := &lookup{token: c.nextID, key: r.GetStart(), reverse: r.GetReverse(), suspect: stale}
	c.lookups = append(c.lookups, q)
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
		if d := info.GetDescriptor_(); c.cache.merge(d, leader) && info.GetDormant() {
			c.cache.find(d.GetStart(), false).dormant = true
		}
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

// learn adds the descriptors of a response to the cache. A leader hint comes with only one.
func (c *Core) learn(now time.Duration, r *kv.Response) {
	for _, b := range r.Descriptors {
		d, leader := &metapb.RangeDescriptor{}, r.Leader
		if r.Code != kv.CodeNotLeader || leader != 0 && !c.healthy(now, leader) {
			leader = 0
		}
		if proto.Unmarshal(b, d) == nil {
			c.cache.merge(d, leader)
		}
	}
}
