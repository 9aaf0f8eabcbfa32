package core

import (
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// answered handles the response to an attempt.
func (c *Core) answered(now time.Duration, l *subrequest, from ids.NodeID, r *kv.Response) {
	a := l.attempt(r.ID)
	if k := a.link; k != nil {
		// Use every response as a round-trip sample. Pings alone are too rare: a single ping
		// delayed by a pause on the node would inflate the estimate and delay detection of the next
		// failure.
		k.rtt = min(k.rtt, now-a.at)
		if !a.reserves && r.Code != kv.CodeConflict {
			// the latency of reservations and conflicts reflects contention, not the node's load
			k.window.onResponse(now, &a, r.Code)
			k.noteLatency(now - a.at)
		}
	}
	// The response to a superseded attempt can complete the subrequest, but does not trigger a
	// retry.
	current := l.current(r.ID)
	c.forget(l, r.ID)
	c.learn(now, r)
	c.traceResponse(l, &a, r)
	switch {
	case a.ping && current:
		c.again(now, l)
	case a.ping:
	case l.op.call.node != 0:
		c.end(l.op, r)
	case l.node != 0:
		c.nodeAnswered(now, l, r)
	default:
		c.rangeAnswered(now, l, a, from, r, current)
	}
}

// rangeAnswered contains the only switch over all response codes.
func (c *Core) rangeAnswered(
	now time.Duration, l *subrequest, a attempt, from ids.NodeID, r *kv.Response, current bool,
) {
	if r.MaybeApplied {
		l.open = true
	}
	if e := l.entry; e != nil && e.outage != nil && c.showsLeader(now, r) {
		e.outage = nil
	}
	if l.req.Verb == kv.VerbScan && r.ReadRefusedByRestore() && l.op.call.forWatch {
		r = &kv.Response{ID: r.ID} // only the leader refuses it, and a closed span serves watches
	}
	switch r.Code {
	case kv.CodeOK, kv.CodeNotFound, kv.CodeConflict:
		if current || l.req.Flags&kv.FlagAnyCopy == 0 { // or a follower may have served it
			c.leaderFound(now, l, from)
		}
		c.complete(now, l, a, r)
	case kv.CodeNotLeader:
		c.notLeader(now, l, from, r, current)
	case kv.CodeWrongRange:
		c.wrongRange(now, l, from, current)
	case kv.CodeUnavailable:
		l.note(from, orElse(r.Message, "temporarily unavailable"))
		if l.entry != nil && l.entry.leader == from {
			l.entry.leader = 0
		}
		c.retryLater(now, l, r, current)
	case kv.CodeOverloaded:
		l.note(from, orElse(r.Message, "overloaded"))
		c.leaderBusy(now, l, from, r, current)
	case kv.CodeLocked:
		// Only atomic batches are retried here. For other verbs the transaction can continue
		// without knowing whether an earlier attempt was applied; see commit.queryOutcome.
		if !isFinal(l, r) && l.req.Verb == kv.VerbAtomic {
			// An earlier attempt may have been applied. Once the other transaction ends, a retry
			// detects that, or succeeds, or fails its comparisons permanently. The retry drops its
			// ticket and queues normally, because a request with a ticket is rejected while others
			// hold reservations.
			l.req.Ticket = 0
			l.note(from, orElse(r.Message, "blocked by another transaction"))
			c.leaderBusy(now, l, from, r, current)
			return
		}
		c.complete(now, l, a, r)
	default:
		// CrossRange, Invalid, TooLarge, ReadOnly, BelowThreshold, Internal, UnknownOutcome,
		// UnknownVerb, and codes from later releases.
		if r.NeededBytes() > 0 && l.inDoubt() {
			// The caller could not repeat this write with a higher limit.
			l.req.ResponseLimit = 0
			c.leaderBusy(now, l, from, r, current)
			return
		}
		if c.exceedsQuotas && (r.RefusedByQuota() || r.RefusedAsNewValue()) {
			l.req.ExceedsQuota = true
			c.leaderBusy(now, l, from, &kv.Response{}, current)
			return
		}
		if c.retryWithFreshFloor(now, l, r) {
			return
		}
		c.complete(now, l, a, r)
	}
	c.finishHeld(now, l)
}

// notLeader follows a leader hint immediately, or else tries the replicas in turn. A leader that is
// not serving yet names itself, and is retried later. Hints to suspect or lost nodes are ignored.
func (c *Core) notLeader(
	now time.Duration, l *subrequest, from ids.NodeID, r *kv.Response, current bool,
) {
	leader := r.Leader
	if l.followerRead() {
		l.note(from, "replica has not caught up to the read timestamp")
		c.refusedBy(now, l, from, leader, current)
		return
	}
	switch leader {
	case 0:
		l.note(from, "the range has no leader")
	case from:
		l.note(from, "was just elected leader and is not serving yet")
	default:
		l.note(from, fmt.Sprintf("not the leader; the leader may be node %v", leader))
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
		c.dispatch(now, l) // it will wait at the gate
	case leader != from && !(hint && r.RetryAfterMillis > 0) &&
		(l.hops < round || hint && l.hops < round+hintHops):
		c.dispatch(now, l)
	default:
		// The round is over, or leadership is moving to the named node, so retry later with one
		// probe for all requests. The entry may have been evicted.
		if l.gate == nil && e != nil && c.cache.find(l.routeKey(), l.reverse()) == e {
			c.newGate(now, e, l)
		}
		c.retryLater(now, l, &kv.Response{}, true)
	}
}

// hintHops is the number of extra hops per round for following leader hints.
const hintHops = 2

// hinted applies a leader hint to all requests waiting for the range.
func (c *Core) hinted(now time.Duration, l *subrequest, from, leader ids.NodeID, good bool) {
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
		c.clearBlame(now, g)
		if l.gate != g || g.probe != l {
			c.probeNow(now, g)
		}
	case l.gate == g && g.probe == l:
		c.noLeader(now, g, leader)
	}
}

// wrongRange reroutes a subrequest. It uses the descriptors in the response if they changed the
// route, and otherwise looks the range up.
func (c *Core) wrongRange(now time.Duration, l *subrequest, from ids.NodeID, current bool) {
	l.note(from, "has no replica of the key's range")
	l.misrouted = true
	if l.followerRead() {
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

// leaderBusy handles a temporary rejection by the leader. Finding the leader removes the range's
// gate, so a subrequest that waited there must retry even if the rejected attempt was superseded.
func (c *Core) leaderBusy(
	now time.Duration, l *subrequest, from ids.NodeID, r *kv.Response, current bool,
) {
	retry := current || l.state == subFollows
	c.leaderFound(now, l, from)
	if !retry && l.state == subSent {
		c.await(now, l) // it may have been the probe, which has a shorter timeout
	}
	c.retryLater(now, l, r, retry)
}

// retryLater backs off for at least as long as the node requested. If l is a gate's probe, the
// subrequests queued at the gate wait too.
func (c *Core) retryLater(now time.Duration, l *subrequest, r *kv.Response, current bool) {
	if l.followerRead() {
		c.refusedBy(now, l, 0, 0, current)
		return
	}
	wait := time.Duration(r.RetryAfterMillis) * time.Millisecond
	switch {
	case !current:
	case l.gate != nil && l.gate.probe == l:
		c.pauseProbe(now, l.gate, wait)
	default:
		c.pause(now, l, wait)
	}
}

// complete handles a response that is not retried.
func (c *Core) complete(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op := l.op
	if !isFinal(l, r) {
		c.hold(now, l, r)
		return
	}
	if r.Code == kv.CodeOK && !r.Quiet && op.fixed != 0 {
		op.changed = true
	}
	if op.exports() {
		c.noteExportEnd(a, r)
	}
	if op.reading != nil && l != &op.page {
		c.readAhead(now, l, a, r)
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
	switch {
	case l != &op.page:
		c.rangeCovered(now, l, a, r)
	case l.req.Verb == kv.VerbScan:
		c.scanned(now, l, a, r)
	case op.deletion != nil:
		c.deletedPage(now, l, a, r)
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
