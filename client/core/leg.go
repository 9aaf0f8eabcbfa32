package core

import (
	"bytes"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// legState is what a leg waits for.
type legState uint8

const (
	legIdle    legState = iota
	legLookup           // its range is being looked up
	legSent             // an answer
	legPaused           // the end of a pause
	legFollows          // the result of the probe of its range
	legWaits            // room in the window of its node
	legHeld             // the answers to its other attempts, which decide about the one that it has
)

// leg is one request of one range, with its attempts.
type leg struct {
	alarm
	op    *operation
	req   kv.Request // as last sent
	state legState

	gate       *gate         // where it waits, or whose probe it is
	queue      *legQueue     // the queue in which it waits: of a gate, of a lookup or for room
	prev, next *leg          // in that queue
	waited     *link         // where it waited for room last
	since      time.Duration // when it first began to

	entry    *entry    // the route of the last attempt
	drives   uint64    // the attempt that legSent waits for
	attempts []attempt // sent and unanswered, oldest first
	inline   [2]attempt
	open     bool         // an attempt that is not in attempts may have applied, or may still apply
	sent     bool         // an attempt with the request itself (not a ping) was sent
	held     *kv.Response // see hold

	hops   int        // steps since the last pause
	pauses int        // pauses since the last success
	turn   int        // index of the next replica to try
	avoid  ids.NodeID // the node that failed last
	last   string     // the last problem, for people

	want    []byte // timestamp requests and lookAhead: the end of the requested piece
	probe   bool   // timestamp requests: the piece may span several ranges
	refused bool   // a replica could not answer a read that any may answer
	checked bool   // atomic: the range was looked up because the keys seemed to cross ranges
	looked  bool   // lookAhead: the range has answered
	some    bool   // lookAhead: the piece has keys
}

// attempt is one send of a leg.
type attempt struct {
	id   uint64
	node ids.NodeID
	link *link         // of node
	at   time.Duration // when it was sent
	ping bool          // carried verbPing instead of the request

	timeout time.Duration // after which the request is sent again

	counted bool // it counts against the window of its link
	bytes   int  // the bytes that it counts there
	stands  bool // it stands in line, and counts as a place there

	// The span of this attempt. A later attempt may have another span, and the answer to this one
	// may still arrive first.
	key, end []byte
}

// initLeg begins a leg, which must be zero: it is large, so it is not cleared twice.
func (c *Core) initLeg(l *leg, op *operation, r *kv.Request) {
	c.nextOrder++
	l.op, l.req = op, *r
	l.order, l.index, l.leg = c.nextOrder, notArmed, l
	l.attempts = l.inline[:0]
}

// write reports whether the request of the leg is a write that must not be asked for twice under
// two identities. The steps of a transaction have that of the transaction.
func (l *leg) write() bool { return !l.req.Verb.Repeats() }

// reverse reports whether the leg is routed by the keys just below its end.
func (l *leg) reverse() bool {
	return l.req.Verb == kv.VerbScan && l.req.Flags&kv.FlagReverse != 0
}

// routeKey returns the key by which the core finds the range of the leg.
func (l *leg) routeKey() []byte {
	if l.reverse() {
		return l.req.End
	}
	return l.req.Key
}

// attempt returns the unanswered attempt with an id.
func (l *leg) attempt(id uint64) attempt {
	for i := range l.attempts {
		if a := &l.attempts[i]; a.id == id {
			return *a
		}
	}
	return attempt{}
}

// current reports whether the leg waits for this attempt.
func (l *leg) current(id uint64) bool { return l.state == legSent && l.drives == id }

// unsettled reports whether an attempt of a write may have applied, or may still apply.
func (l *leg) unsettled() bool {
	if !l.write() {
		return false
	}
	for i := range l.attempts {
		if !l.attempts[i].ping {
			return true
		}
	}
	return l.open
}

// note stores the last problem.
func (l *leg) note(n ids.NodeID, what string) { l.last = fmt.Sprintf("node %v: %s", n, what) }

// forget removes one attempt.
func (c *Core) forget(l *leg, id uint64) {
	delete(c.attempts, id)
	for i := range l.attempts {
		if a := &l.attempts[i]; a.id == id {
			a.link.owed--
			c.leaves(a)
			l.attempts = append(l.attempts[:i], l.attempts[i+1:]...)
			return
		}
	}
}

// drop removes a leg from all queues and timers, and ignores further answers to it.
func (c *Core) drop(l *leg) {
	for i := range l.attempts {
		a := &l.attempts[i]
		delete(c.attempts, a.id)
		a.link.owed--
		c.disown(a)
	}
	l.attempts = l.attempts[:0]
	c.leaveGate(l)
	c.leaveLookup(l)
	c.timers.disarm(&l.alarm)
	l.state = legIdle
}

// dispatch sends a leg to the supposed leader of its range. If the leader is unknown, the leg
// follows the probe of the range; if the range is unknown, the core looks it up.
func (c *Core) dispatch(now time.Duration, l *leg) {
	e := c.cache.find(l.routeKey(), l.reverse())
	if e == nil || e.suspect {
		if e != nil {
			c.cache.orphan(e) // all legs that wait there look it up
		}
		c.lookup(now, l)
		return
	}
	if l.mayAskCopies() && c.sendNear(now, l, e) {
		return
	}
	if l.gate != nil && l.gate != e.gate {
		c.leaveGate(l)
	}
	if e.gate != nil && l.gate == nil {
		c.follow(l, e.gate)
		return
	}
	if !c.shape(now, l, e) {
		return
	}
	if e.leader == 0 && e.gate == nil {
		c.openGate(now, e, l)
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
	// The floor must have been received before the first attempt is sent, and all attempts must
	// carry the same floor: the versions of this write are above it, so a server need not search
	// below it for an earlier attempt.
	l.req.Identity = kv.Identity{
		Client: c.cfg.Client, Sequence: l.op.sequence, Floor: c.stamp,
	}
	c.send(now, l, n, false)
}

// renew makes dispatch give a write a new identity, with a fresh floor, when none of its attempts
// can have one. The parts of a transaction keep theirs: whoever settles it asks for that one.
func (l *leg) renew() { l.req.Identity = l.op.call.Request.Identity }

// target chooses the node for the next attempt: the known leader, otherwise the replicas in turn,
// with lost and suspect nodes last. But a lost node that other replicas still name as the leader
// is tried from time to time: it may be back.
func (c *Core) target(now time.Duration, l *leg, e *entry) ids.NodeID {
	if e.leader != 0 && e.leader != l.avoid && c.healthy(now, e.leader) {
		return e.leader
	}
	if g := l.gate; g != nil && g.blamed != 0 && g.blamed != l.avoid && e.holds(g.blamed) {
		if k := c.link(g.blamed); !k.suspect && !k.leaving && k.redial <= now {
			k.redial = now + redialEvery
			return k.node
		}
	}
	replicas := e.desc.Replicas
	for pass := range 2 {
		for range replicas {
			n := ids.NodeID(replicas[l.turn%len(replicas)].NodeId)
			l.turn++
			if n != l.avoid && (pass > 0 || c.healthy(now, n)) {
				return n
			}
		}
	}
	return ids.NodeID(replicas[0].NodeId)
}

// send sends one attempt, as soon as the window of the node has room for it.
func (c *Core) send(now time.Duration, l *leg, n ids.NodeID, ping bool) {
	k, bytes, stands := c.link(n), 0, false
	if !ping {
		bytes, stands = l.countedBytes(), l.stands()
	}
	if !c.enter(l, k, bytes, stands) {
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
	c.nextID++
	l.attempts = append(l.attempts, attempt{
		id: c.nextID, node: n, link: k, at: now, ping: ping, key: l.req.Key, end: l.req.End,
		counted: true, bytes: bytes, stands: stands, timeout: timeout,
	})
	c.attempts[c.nextID] = l
	l.state, l.drives = legSent, c.nextID
	l.hops++
	c.owes(now, k)
	c.await(now, l)
	if ping {
		c.effects.Send(n, &kv.Request{ID: c.nextID, Verb: verbPing, Key: l.req.Key})
		return
	}
	l.req.ID, l.sent = c.nextID, true
	c.effects.Send(n, &l.req)
}

// elsewhere retries a leg at another node: immediately, or after a pause if the round is over.
func (c *Core) elsewhere(now time.Duration, l *leg, avoid ids.NodeID) {
	l.avoid = avoid
	c.again(now, l)
}

// again retries a leg: immediately, or after a pause if the round is over.
func (c *Core) again(now time.Duration, l *leg) {
	switch {
	case l.hops < c.round(now, l):
		c.dispatch(now, l)
	case l.gate != nil:
		c.rest(now, l.gate, 0)
	default:
		c.pause(now, l, 0)
	}
}

// round returns the number of steps that a leg may make without a pause.
func (c *Core) round(now time.Duration, l *leg) int {
	if l.entry == nil {
		return minRound
	}
	replicas := l.entry.desc.Replicas
	if l.gate == nil {
		return max(minRound, len(replicas)+1)
	}
	healthy := 0
	for _, r := range replicas {
		if c.healthy(now, ids.NodeID(r.NodeId)) {
			healthy++
		}
	}
	return max(1, healthy)
}

// minRound is the minimum number of steps in a round of a leg that is not a probe: to a node, to
// the node that it names, and one more.
const minRound = 3

// pause makes a leg wait before it continues. The pauses grow exponentially, with jitter, and last
// at least as long as a node requested. Every second pause also looks up the range in the
// background: if all its replicas fail, the range may have moved.
func (c *Core) pause(now time.Duration, l *leg, atLeast time.Duration) {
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
	l.state = legPaused
	c.setTimer(l, now+d)
}

// maxRetryAfter is the longest pause that a node may request.
const maxRetryAfter = 10 * time.Second

// jitter returns a random time between d/2 and d.
func (c *Core) jitter(d time.Duration) time.Duration {
	if d <= 1 {
		return d
	}
	return d/2 + time.Duration(c.cfg.Random()%uint64(d/2+1))
}

// timeUp runs when a leg's timer fires.
func (c *Core) timeUp(now time.Duration, l *leg) {
	if d := l.op.call.Deadline; d != 0 && now >= d {
		c.giveUp(l.op)
		return
	}
	switch l.state {
	case legSent:
		// The attempt stays valid: a late answer is as good as any other.
		if l.gate != nil {
			c.impatient(now, l)
			return
		}
		// This does not make the node suspect: only this request may be slow, and pings find out
		// whether the node lives.
		late := l.attempt(l.drives)
		for i := range l.attempts {
			if a := &l.attempts[i]; a.id == l.drives {
				c.leaves(a) // it may never be answered, and other legs wait for its room
			}
		}
		l.note(late.node, "no answer for "+late.timeout.Round(time.Millisecond).String())
		c.elsewhere(now, l, late.node)
	case legPaused:
		c.dispatch(now, l)
	case legHeld:
		l.open = true
		c.decide(now, l)
	case legLookup, legFollows, legWaits, legIdle: // their timer is only for the deadline
	}
}

// minKey returns the smaller of two keys.
func minKey(a, b []byte) []byte {
	if bytes.Compare(a, b) <= 0 {
		return a
	}
	return b
}

// maxKey returns the larger of two keys.
func maxKey(a, b []byte) []byte {
	if bytes.Compare(a, b) >= 0 {
		return a
	}
	return b
}
