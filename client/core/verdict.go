package core

import (
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// answered interprets an answer. It has the only switch over all codes.
func (c *Core) answered(now time.Duration, l *leg, from ids.NodeID, r *kv.Response) {
	a := l.attempt(r.ID)
	if k := a.link; k != nil {
		// Every answer measures the round trip. Pings alone are not enough: they are rare, and a
		// single one that a pause of the node delayed would make the next silence look normal.
		k.trip = min(k.trip, now-a.at)
		if !a.stands && r.Code != kv.CodeConflict { // those wait for others, not for the node
			k.window.answeredIn(now, &a, r.Code == kv.CodeOverloaded)
		}
	}
	// The answer to a superseded attempt may still complete the leg, but does not cause a retry.
	current := l.current(r.ID)
	c.forget(l, r.ID)
	c.learn(r.Descriptors)
	if a.ping {
		if current {
			c.again(now, l)
		}
		return
	}
	if r.MaybeApplied {
		l.open = true
	}
	switch r.Code {
	case kv.CodeOK, kv.CodeNotFound, kv.CodeConflict:
		c.led(now, l, from)
		c.settle(now, l, a, r)
	case kv.CodeNotLeader:
		c.notLeader(now, l, from, r, current)
	case kv.CodeWrongRange:
		c.wrongRange(now, l, from, current)
	case kv.CodeUnavailable:
		l.note(from, orElse(r.Message, "not available now"))
		if l.entry != nil && l.entry.leader == from {
			l.entry.leader = 0
		}
		c.yield(now, l, r, current)
	case kv.CodeOverloaded:
		l.note(from, orElse(r.Message, "overloaded"))
		c.led(now, l, from)
		c.yield(now, l, r, current)
	case kv.CodeLocked:
		// After other verbs than a batch the transaction can go on without knowing: see commit.ask.
		if !settled(l, r) && l.req.Verb == kv.VerbAtomic {
			// An earlier attempt may have applied. When the other transaction has ended, this one
			// finds that out, or applies, or its comparisons have failed for good. It waits in
			// order: with a ticket it would be refused as long as anybody stands in line.
			l.req.Ticket = 0
			l.note(from, orElse(r.Message, "another transaction is first"))
			c.led(now, l, from)
			c.yield(now, l, r, current)
			return
		}
		c.settle(now, l, a, r)
	default:
		// CrossRange, Invalid, TooLarge, ReadOnly, BelowThreshold, Internal, UnknownOutcome,
		// UnknownVerb, and codes of later versions.
		if c.retryWithFreshFloor(now, l, r) {
			return
		}
		c.settle(now, l, a, r)
	}
	c.decide(now, l)
}

// notLeader follows a hint immediately, or otherwise tries the replicas in turn. A node that
// leads, but does not serve yet, names itself: the core asks it again later. A hint to a node that
// is suspect or lost is ignored.
func (c *Core) notLeader(
	now time.Duration, l *leg, from ids.NodeID, r *kv.Response, current bool,
) {
	leader := r.Leader
	if l.mayAskCopies() {
		l.note(from, "does not have everything up to the requested instant")
		c.refusedBy(now, l, from, leader, current)
		return
	}
	switch leader {
	case 0:
		l.note(from, "does not lead the range, which currently has no leader")
	case from:
		l.note(from, "has just become the range's leader and does not serve yet")
	default:
		l.note(from, fmt.Sprintf("does not lead the range, node %v may", leader))
	}
	hint := leader != 0 && c.healthy(now, leader)
	e := l.entry
	if e != nil {
		c.hinted(now, l, from, leader, hint)
	}
	if !current {
		return
	}
	l.avoid = from
	round := c.round(now, l)
	switch {
	case e != nil && e.gate != nil && l.gate != e.gate:
		c.dispatch(now, l) // it follows the probe
	case leader != from && !(hint && r.RetryAfterMillis > 0) &&
		(l.hops < round || hint && l.hops < round+hintHops):
		c.dispatch(now, l)
	default:
		// Ask again later, with one probe for all: the round is over, or leadership is moving to
		// the named node. The entry may have left the cache.
		if l.gate == nil && e != nil && c.cache.find(l.routeKey(), l.reverse()) == e {
			c.openGate(now, e, l)
		}
		c.yield(now, l, &kv.Response{}, true)
	}
}

// hintHops is how many steps a round may have to follow hints, in addition to one for each replica.
const hintHops = 2

// hinted applies what an answer says about the leader of a range to all requests that wait for it.
func (c *Core) hinted(now time.Duration, l *leg, from, leader ids.NodeID, good bool) {
	e := l.entry
	switch {
	case good:
		e.leader = leader
	case e.leader == from:
		e.leader = 0
	}
	g := e.gate
	switch {
	case g == nil:
	case good:
		c.news(now, g)
		if l.gate != g || g.probe != l {
			c.fire(now, g)
		}
	case l.gate == g && g.probe == l:
		c.unled(now, g, leader)
	}
}

// wrongRange routes a leg anew: by the descriptors in the answer if they changed the route,
// otherwise by a lookup.
func (c *Core) wrongRange(now time.Duration, l *leg, from ids.NodeID, current bool) {
	l.note(from, "does not hold the range of the key")
	if l.mayAskCopies() {
		c.refusedBy(now, l, from, 0, current)
		return
	}
	if !current {
		return
	}
	if e := c.cache.find(l.routeKey(), l.reverse()); e != nil && e == l.entry {
		e.suspect = true
	}
	c.elsewhere(now, l, from)
}

// yield pauses for at least the time that the node requested. If the leg is a probe, its followers
// wait too.
func (c *Core) yield(now time.Duration, l *leg, r *kv.Response, current bool) {
	if l.mayAskCopies() {
		c.refusedBy(now, l, 0, 0, current)
		return
	}
	wait := time.Duration(r.RetryAfterMillis) * time.Millisecond
	switch {
	case !current:
	case l.gate != nil && l.gate.probe == l:
		c.rest(now, l.gate, wait)
	default:
		c.pause(now, l, wait)
	}
}

// settle handles the final answer to a leg.
func (c *Core) settle(now time.Duration, l *leg, a attempt, r *kv.Response) {
	op := l.op
	if !settled(l, r) {
		c.hold(now, l, r)
		return
	}
	if r.Code != kv.CodeOK {
		if op.deleted > 0 {
			r = &kv.Response{
				Code: kv.CodeUnknownOutcome, Count: uint32(min(op.deleted, 1<<32-1)),
				Message: fmt.Sprintf("stopped by node %v: %s", a.node, r.Message),
			}
		}
		c.end(op, r)
		return
	}
	switch l.req.Verb {
	case kv.VerbReadTimestamp:
		if l == &op.page { // somebody wants a timestamp, and not the rows at it
			c.end(op, r)
			return
		}
		c.collected(now, l, a, r)
	case kv.VerbScan:
		c.scanned(now, l, a, r)
	case kv.VerbDeleteRange:
		c.deletedPage(now, l, a, r)
	case kv.VerbRefresh:
		c.refreshed(now, l, a, r)
	default:
		c.end(op, r)
	}
}

func orElse(s, otherwise string) string {
	if s == "" {
		return otherwise
	}
	return s
}
