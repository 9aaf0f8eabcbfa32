package core

import (
	"bytes"
	"cmp"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// subState is what a subrequest is waiting for.
type subState uint8

const (
	subIdle    subState = iota
	subLookup           // a range lookup
	subSent             // a response
	subPaused           // the end of a backoff
	subFollows          // the result of its range's probe
	subWaits            // capacity in its node's window
	subHeld             // responses to its other attempts; see hold
)

// subrequest is a request to one range, together with its attempts.
type subrequest struct {
	alarm
	traced
	op    *operation
	req   kv.Request // as last sent
	state subState

	gate       *gate         // the gate that it is waiting at or probing for
	queue      *subQueue     // the gate, lookup or window queue that holds it
	prev, next *subrequest   // links in that queue
	waited     *link         // the last link whose window it waited for
	since      time.Duration // when it first waited for a window

	entry    *entry    // the cache entry used to route the last attempt
	awaited  uint64    // ID of the attempt that subSent is waiting for
	attempts []attempt // sent and unanswered, oldest first
	inline   [2]attempt
	// true if an attempt that is no longer tracked may have been applied, or may be applied later
	open bool
	sent bool // the request itself, not just a ping, has been sent
	// a response that is not final until the other attempts are answered; see hold
	held *kv.Response

	lookupFailed bool // its last lookup ended with an error
	misrouted    bool // it has received WrongRange since its last backoff; see shedLost

	hops   int        // sends and lookups since the last backoff
	pauses int        // backoffs since the last success
	turn   int        // index of the next replica to try
	avoid  ids.NodeID // the node that failed last
	last   string     // the last problem, for error messages

	node ids.NodeID // if not 0, the only node that may get it

	want    []byte // concurrent requests: where the requested span ends, in the order of the scan
	probe   bool   // coverMore: the span may cover several ranges
	refused bool   // a replica could not serve this follower read
	checked bool   // atomic batches: the range was looked up again before reporting CrossRange

	result *kv.Response // read-ahead: the response, once it has arrived
	resume []byte       // read-ahead: the position that it reaches
}

// attempt is one transmission of a subrequest.
type attempt struct {
	id   uint64
	node ids.NodeID
	link *link
	at   time.Duration // when it was sent
	ping bool          // carried verbPing instead of the request

	timeout time.Duration // when to resend, relative to at

	counted  bool // it counts against its link's window
	bytes    int  // its size in that window
	reserves bool // true for a reservation request, which waits in a queue on the node

	// The span of this attempt. A later attempt may have a different span, and this one's response
	// may still arrive first.
	key, end []byte
}

// initSub initializes a subrequest, which must be zero. The struct is large, so it is not cleared
// again.
func (c *Core) initSub(l *subrequest, op *operation, r *kv.Request) {
	c.nextOrder++
	l.op, l.req = op, *r
	l.order, l.index, l.sub = c.nextOrder, notArmed, l
	l.attempts = l.inline[:0]
}

// write reports whether the request is a write, which must keep the same write ID across all
// attempts. The steps of a transaction use the transaction's ID.
func (l *subrequest) write() bool { return !l.req.Verb.Repeats() }

// reverse reports whether the subrequest is routed by the keys just below its end.
func (l *subrequest) reverse() bool {
	return l.req.Verb == kv.VerbScan && l.req.Flags&kv.FlagReverse != 0
}

// routeKey returns the key that selects the subrequest's range.
func (l *subrequest) routeKey() []byte {
	if l.reverse() {
		return l.req.End
	}
	return l.req.Key
}

// attempt returns the unanswered attempt with the given ID.
func (l *subrequest) attempt(id uint64) attempt {
	for i := range l.attempts {
		if a := &l.attempts[i]; a.id == id {
			return *a
		}
	}
	return attempt{}
}

// current reports whether the subrequest is waiting for this attempt.
func (l *subrequest) current(id uint64) bool { return l.state == subSent && l.awaited == id }

// inDoubt reports whether an attempt of a write may have been applied, or may be applied later.
func (l *subrequest) inDoubt() bool { return l.write() && l.unanswered() }

// unanswered reports whether any attempt that was sent lacks a conclusive response.
func (l *subrequest) unanswered() bool {
	for i := range l.attempts {
		if !l.attempts[i].ping {
			return true
		}
	}
	return l.open
}

// note records the most recent failure, for error messages.
func (l *subrequest) note(n ids.NodeID, what string) { l.last = fmt.Sprintf("node %v: %s", n, what) }

// forget stops tracking an attempt.
func (c *Core) forget(l *subrequest, id uint64) {
	delete(c.attempts, id)
	for i := range l.attempts {
		if a := &l.attempts[i]; a.id == id {
			a.link.outstanding--
			c.freeSlot(a)
			l.attempts = append(l.attempts[:i], l.attempts[i+1:]...)
			return
		}
	}
}

// drop removes a subrequest from all queues and timers. Further responses to it are ignored.
func (c *Core) drop(l *subrequest) {
	c.traceIdle(l)
	for i := range l.attempts {
		a := &l.attempts[i]
		delete(c.attempts, a.id)
		a.link.outstanding--
		c.disown(a, l.op.gaveUp)
	}
	l.attempts = l.attempts[:0]
	c.leaveGate(l)
	c.leaveLookup(l)
	c.timers.disarm(&l.alarm)
	l.state = subIdle
}

// dispatch sends a subrequest to the presumed leader of its range. If the leader is unknown, it
// waits at the range's gate. If the range is unknown, it waits for a lookup.
func (c *Core) dispatch(now time.Duration, l *subrequest) {
	if l.node != 0 && l.op.call.node != 0 {
		c.sendOnce(now, l)
		return
	} else if l.node != 0 {
		c.askNode(now, l)
		return
	}
	e := c.cache.find(l.routeKey(), l.reverse())
	if e == nil || e.suspect {
		if e != nil {
			c.cache.orphan(e) // requests waiting at its gate must also repeat the lookup
		}
		c.lookup(now, l)
		return
	}
	if l.op.call.lookupOnly {
		c.end(l.op, &kv.Response{})
		return
	}
	if l.followerRead() && c.sendNear(now, l, e) {
		return
	}
	if l.gate != nil && l.gate != e.gate {
		c.leaveGate(l)
	}
	if e.gate != nil && l.gate == nil {
		c.follow(l, e.gate)
		return
	}
	if !c.clip(now, l, e) {
		return
	}
	if e.leader == 0 && e.gate == nil {
		c.newGate(now, e, l)
	}
	l.entry = e
	n := c.target(now, l, e)
	if l.gate != nil && c.resume(now, l, n) {
		l.hops++
		return
	}
	if !l.write() || l.req.Identity.Client != 0 {
		c.send(now, l, n, false)
		return
	}
	if c.needsStamp(now) {
		c.send(now, l, n, true)
		return
	}
	// The floor must be received before the first attempt is sent, and all attempts must carry the
	// same one. This write's versions are then above the floor, so a node need not search below it
	// for a duplicate. A caller that is a node may supply a later reading of its own clock.
	l.req.Identity = kv.Identity{
		Client: c.cfg.Client, Sequence: l.op.sequence, Floor: max(c.stamp, l.req.Identity.Floor),
	}
	c.send(now, l, n, false)
}

// sendOnce is dispatch for a call to one node.
func (c *Core) sendOnce(now time.Duration, l *subrequest) {
	if l.sent || !c.healthy(now, l.node) {
		c.end(l.op, &kv.Response{Code: kv.CodeUnavailable})
		return
	}
	c.send(now, l, l.node, false)
}

// renew makes dispatch assign a new write ID with a fresh floor. The caller must ensure that no
// earlier attempt can still be applied. A transaction's requests keep their ID, because lock
// resolution depends on it.
func (l *subrequest) renew() { l.req.Identity = l.op.call.Request.Identity }

// target chooses the node for the next attempt: the known leader, or else each replica in turn,
// with lost and suspect nodes last. A lost node that other replicas still name as leader is retried
// periodically, since it may have come back.
func (c *Core) target(now time.Duration, l *subrequest, e *entry) ids.NodeID {
	if e.leader != 0 && e.leader != l.avoid && c.healthy(now, e.leader) {
		return e.leader
	}
	if g := l.gate; g != nil && g.blamed != 0 && g.blamed != l.avoid && e.holds(g.blamed) {
		if k := c.link(g.blamed); !k.suspect && !k.leaving && k.redial <= now {
			k.redial = now + redialEvery
			return k.node
		}
	}
	replicas := e.replicas
	for pass := range 2 {
		for range replicas {
			n := replicas[l.turn%len(replicas)]
			l.turn++
			if n != l.avoid && (pass > 0 || c.healthy(now, n)) {
				return n
			}
		}
	}
	return replicas[0]
}

// send sends an attempt as soon as the node's window allows.
func (c *Core) send(now time.Duration, l *subrequest, n ids.NodeID, ping bool) {
	k, bytes, reserves := c.link(n), 0, false
	if !ping {
		bytes, reserves = l.countedBytes(), l.reserves()
	}
	if !c.enter(l, k, bytes, reserves) {
		return
	}
	if len(l.attempts) >= maxAttempts {
		oldest := l.attempts[0]
		l.open = l.open || !oldest.ping
		c.forget(l, oldest.id)
	}
	timeout := c.cfg.AttemptTimeout
	if bytes > 0 {
		timeout += k.window.uploadTime()
	}
	if !ping && l.req.IsLongQuery() {
		// A query may have to read a whole revision of any size. At a fixed timeout, its retries
		// would slow it down, and every attempt could be forgotten before its response arrives.
		timeout <<= len(l.attempts)
	}
	c.nextID++
	l.attempts = append(l.attempts, attempt{
		id: c.nextID, node: n, link: k, at: now, ping: ping, key: l.req.Key, end: l.req.End,
		counted: true, bytes: bytes, reserves: reserves, timeout: timeout,
	})
	c.attempts[c.nextID] = l
	l.state, l.awaited = subSent, c.nextID
	l.hops++
	c.expectResponse(now, k)
	c.await(now, l)
	if ping {
		c.effects.Send(n, &kv.Request{ID: c.nextID, Verb: verbPing, Key: l.req.Key})
		return
	}
	l.req.ID, l.sent = c.nextID, true
	l.traceSend()
	l.req.Epoch = cmp.Or(l.req.Epoch, c.epoch)
	if l.req.Stamps != nil && l.req.Timestamp != 0 {
		c.addStamp(l, n)
	}
	c.effects.Send(n, c.sendable(&l.req))
}

// elsewhere retries a subrequest, avoiding the given node; see Core.again.
func (c *Core) elsewhere(now time.Duration, l *subrequest, avoid ids.NodeID) {
	l.avoid = avoid
	c.again(now, l)
}

// again retries a subrequest: immediately, or after a backoff if it has used up the hops that
// Core.round allows.
func (c *Core) again(now time.Duration, l *subrequest) {
	switch {
	case l.hops < c.round(now, l):
		c.dispatch(now, l)
	case l.gate != nil:
		c.pauseProbe(now, l.gate, 0)
	default:
		c.pause(now, l, 0)
	}
}

// round returns how many sends and lookups a subrequest may make before it has to back off.
func (c *Core) round(now time.Duration, l *subrequest) int {
	if l.entry == nil {
		return minRound
	}
	replicas := l.entry.replicas
	if l.gate == nil {
		return max(minRound, len(replicas)+1)
	}
	healthy := 0
	for _, n := range replicas {
		if c.healthy(now, n) {
			healthy++
		}
	}
	return max(1, healthy)
}

// minRound is the minimum number of hops in a round, except for probes: the first node, the leader
// that it reports, and one more node.
const minRound = 3

// pause backs off exponentially with jitter, and for at least as long as a node requested. Every
// second backoff also looks up the range in the background: if all its replicas fail, it may have
// moved.
func (c *Core) pause(now time.Duration, l *subrequest, atLeast time.Duration) {
	d := c.cfg.BackoffMax
	if shift := min(l.pauses, 16); c.cfg.BackoffMin<<shift < d {
		d = c.cfg.BackoffMin << shift
	}
	d = max(c.jitter(d), min(atLeast, maxRetryAfter)+c.jitter(atLeast/4))
	l.pauses++
	l.hops, l.avoid = 0, 0
	if l.pauses%2 == 0 {
		c.refresh(l)
	}
	l.state = subPaused
	c.setTimer(l, now+d)
}

// maxRetryAfter caps the retry delay that a node can request.
const maxRetryAfter = 10 * time.Second

// jitter returns a random time between d/2 and d.
func (c *Core) jitter(d time.Duration) time.Duration {
	if d <= 1 {
		return d
	}
	return d/2 + time.Duration(c.cfg.Random()%uint64(d/2+1))
}

// timeUp handles the expiry of a subrequest's timer.
func (c *Core) timeUp(now time.Duration, l *subrequest) {
	if d := l.op.call.Deadline; d != 0 && now >= d {
		c.giveUp(l.op)
		return
	}
	switch l.state {
	case subSent:
		// The attempt stays valid, and a late response is still accepted.
		if l.gate != nil {
			c.probeTimedOut(now, l)
			return
		}
		// The node does not become suspect: only this request may be slow, and pings determine
		// whether the node is alive.
		late := l.attempt(l.awaited)
		for i := range l.attempts {
			if a := &l.attempts[i]; a.id == l.awaited {
				c.freeSlot(a) // it may never be answered, so free its window slot
			}
		}
		l.note(late.node, "no response for "+late.timeout.Round(time.Millisecond).String())
		c.elsewhere(now, l, late.node)
	case subPaused:
		c.shedLost(now, l)
		if l.op.ended {
			return
		}
		if last := l.op.call.LastRetry; last != 0 && now > last && !l.inDoubt() {
			wait := l.wait
			c.drop(l) // the call only waits for its end
			c.setTimer(l, 0)
			l.wait = wait
			return
		}
		c.dispatch(now, l)
	case subHeld:
		l.open = true
		c.finishHeld(now, l)
	case subLookup, subFollows, subWaits, subIdle: // their timer only enforces the deadline
	}
}

func minKey(a, b []byte) []byte {
	if bytes.Compare(a, b) <= 0 {
		return a
	}
	return b
}

func maxKey(a, b []byte) []byte {
	if bytes.Compare(a, b) >= 0 {
		return a
	}
	return b
}
