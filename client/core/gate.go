package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Leader discovery.
//
// While a range's leader is unknown, its requests wait at a gate. The first request becomes the
// probe and searches for the leader. The others wait until it succeeds, and are then all sent to
// the leader, so the cost of a leaderless range does not depend on the number of waiting requests.
//
// A probe tries every healthy replica once and follows leader hints immediately. It then backs off
// exponentially from 2 ms, with jitter. The backoff is capped at fastPause during the first second,
// and at BackoffMax afterwards, because an election that has taken longer is unlikely to end soon.
// If there are very many gates, the backoff grows so that at most one probe is sent per
// probeSpacing.
//
// If the replicas still report a lost or suspect node as their leader, the gate records it as its
// blamed node. The replicas keep doing so until their support for that node expires, which happens
// for all ranges at the same time. Among the gates with the same blamed node, only one (the scout)
// therefore probes at the full rate. When its result changes, all of them probe immediately. Until
// then the others probe slowly, in case their range elects a leader earlier.

const (
	// probeFirst is a probe's initial backoff.
	probeFirst = 2 * time.Millisecond
	// fastPause caps the backoff until fastFor has elapsed. It bounds how long a client takes to
	// notice that an election has ended.
	fastPause = 20 * time.Millisecond
	fastFor   = 1 * time.Second
	// probeSpacing limits the combined probe rate of all gates.
	probeSpacing = 50 * time.Microsecond
	// slowPause caps the backoff of a gate while another gate, the scout, probes on its behalf.
	slowPause = 100 * time.Millisecond
	// probeTimeout is how long a probe waits for a response before it also tries the next replica.
	probeTimeout = 50 * time.Millisecond
	// refreshPauses is the number of backoffs after which the probe looks up the range again.
	refreshPauses = 8
)

// gate holds the requests of a range whose leader is unknown.
type gate struct {
	entry      *entry
	prev, next *gate       // links in gateList
	closed     bool        // the gate was removed
	probe      *subrequest // never nil until the gate is removed
	followers  subQueue

	since  time.Duration // when the gate was created or its blamed node last changed
	pause  time.Duration // the last backoff
	pauses int
	due    time.Duration // when the backoff ends
	blamed ids.NodeID    // an unhealthy node that the replicas still report as leader, or 0
	other  bool          // in this round, a replica did not report the blamed node as leader
}

// gateList lists all gates, oldest first.
type gateList struct {
	first, last *gate
	size        int
}

// newGate creates a range's gate, with l as its probe.
func (c *Core) newGate(now time.Duration, e *entry, l *subrequest) *gate {
	g := &gate{entry: e, probe: l, since: now, prev: c.gates.last}
	if g.prev == nil {
		c.gates.first = g
	} else {
		g.prev.next = g
	}
	c.gates.last = g
	c.gates.size++
	e.gate, l.gate, l.entry = g, g, e
	l.hops = 0
	return g
}

// removeGate unlinks a gate. Waiting subrequests still refer to it.
func (c *Core) removeGate(g *gate) {
	if g.closed {
		return
	}
	g.closed = true
	if g.prev == nil {
		c.gates.first = g.next
	} else {
		g.prev.next = g.next
	}
	if g.next == nil {
		c.gates.last = g.prev
	} else {
		g.next.prev = g.prev
	}
	c.gates.size--
	g.entry.gate = nil
	if g.blamed != 0 {
		c.replaceScout(c.link(g.blamed), g)
	}
}

// replaceScout picks a new scout for a node if the removed gate was its scout.
func (c *Core) replaceScout(k *link, old *gate) {
	if k.scout != old {
		return
	}
	k.scout = nil
	for g := c.gates.first; g != nil; g = g.next {
		if g.blamed == k.node {
			k.scout = g
			if g.probe != nil && g.probe.state == subPaused && g.due > c.now+probeFirst {
				g.due = c.now + probeFirst
				c.setTimer(g.probe, g.due)
			}
			return
		}
	}
}

// follow queues a subrequest at a gate until the gate's probe finds the leader.
func (c *Core) follow(l *subrequest, g *gate) {
	l.gate, l.entry, l.state = g, g.entry, subFollows
	g.followers.push(l)
	c.setTimer(l, 0)
}

// leaveGate removes a subrequest from its gate. If it was the probe, the newest waiting subrequest
// takes over after a backoff. Without the backoff, many calls that end together would each send a
// request while briefly being the probe. The oldest would not do: during a long outage it is always
// about to end, so no probe would outlive its backoff.
func (c *Core) leaveGate(l *subrequest) {
	g := l.gate
	if g == nil {
		return
	}
	l.gate = nil
	if g.probe != l {
		l.unqueue()
		return
	}
	f := g.followers.last
	g.probe = f
	if f == nil {
		c.removeGate(g)
		return
	}
	f.unqueue()
	f.turn, f.avoid, f.hops = l.turn, 0, 0
	if f.last == "" {
		f.last = l.last
	}
	f.state = subPaused
	g.due = max(g.due, c.now+probeFirst)
	c.setTimer(f, g.due)
}

// avoidSilent lets a subrequest try a node other than the silent node n. Attempts already sent to n
// stay valid.
func (c *Core) avoidSilent(now time.Duration, l *subrequest, n ids.NodeID) {
	e := c.cache.find(l.routeKey(), l.reverse())
	l.avoid = n
	switch {
	case l.followerRead(), l.node != 0:
		c.again(now, l)
	case e == nil || e.suspect || e.leader != 0 || l.gate != nil:
		c.again(now, l)
	case e.gate != nil:
		c.follow(l, e.gate)
	default:
		g := c.newGate(now, e, l)
		g.blamed = n
		c.pauseProbe(now, g, 0)
	}
}

// pauseProbe makes a gate's probe back off for at least the given time.
func (c *Core) pauseProbe(now time.Duration, g *gate, atLeast time.Duration) {
	fast, slow := c.cfg.BackoffMax, c.cfg.BackoffMax
	if now-g.since >= fastFor && g.blamed != 0 && c.scouts(g) {
		fast = min(fast, slowPause) // this is the only fast probe for the node's ranges
	}
	if now-g.since < fastFor {
		fast = min(fast, max(fastPause, time.Duration(c.gates.size)*probeSpacing))
		slow = min(slow, max(slowPause, fast))
	}
	g.pause = min(max(2*g.pause, probeFirst), max(fast, probeFirst))
	d := g.pause
	if g.blamed != 0 && !g.other && !c.scouts(g) {
		d = min(max(4*g.pause, slowPause/2), slow)
	}
	d = max(c.jitter(d), min(atLeast, maxRetryAfter))
	l := g.probe
	l.hops, l.avoid = 0, 0
	g.other = false
	if g.pauses++; g.pauses%refreshPauses == 0 {
		c.refresh(l)
	}
	l.state = subPaused
	g.due = now + max(d, 1)
	c.setTimer(l, g.due)
}

// scouts reports whether g is the one gate that probes at the full rate on behalf of all gates
// waiting for the same unhealthy node. If that node has no such scout, g becomes the scout.
func (c *Core) scouts(g *gate) bool {
	k := c.link(g.blamed)
	if s := k.scout; s == nil || s.closed || s.blamed != k.node {
		k.scout = g
	}
	return k.scout == g
}

// noLeader handles a response in which a replica reports no leader, or a leader that is suspect or
// lost.
func (c *Core) noLeader(now time.Duration, g *gate, named ids.NodeID) {
	if named != g.blamed {
		c.clearBlame(now, g)
	}
	switch {
	case named == 0:
		g.other = true
	case !g.other:
		g.blamed = named
	}
}

// clearBlame wakes the probes of all gates that share g's blamed node. It is called when a replica
// stops reporting that node as leader, which means that support for the node has expired for all
// ranges.
func (c *Core) clearBlame(now time.Duration, g *gate) {
	n := g.blamed
	if n == 0 {
		return
	}
	c.link(n).scout = nil
	for o := c.gates.first; o != nil; o = o.next {
		if o.blamed != n {
			continue
		}
		o.blamed, o.since, o.pause = 0, now, 0
		if o != g {
			c.probeNow(now, o)
		}
	}
}

// revived resumes the requests that were waiting for a suspect or lost node. It is called when that
// node sends a frame.
func (c *Core) revived(now time.Duration, n ids.NodeID) {
	c.link(n).scout = nil
	for g := c.gates.first; g != nil; {
		next := g.next
		if g.blamed == n {
			g.blamed, g.since, g.pause = 0, now, 0
			g.entry.outage = nil // the leader was only slow
			if g.entry.leader == 0 && !c.link(n).leaving && g.entry.holds(n) {
				g.entry.leader = n
			}
			c.probeNow(now, g)
		}
		g = next
	}
}

// probeNow cuts a gate's backoff short, if any. It can only remove the probe from its own gate, so
// it is safe to call while iterating over the gates.
func (c *Core) probeNow(now time.Duration, g *gate) {
	if l := g.probe; !g.closed && l != nil && l.state == subPaused {
		c.dispatch(now, l)
	}
}

// leaderFound records a range's leader and sends it all requests waiting for the range. It is
// called when a node has served a request, or has returned an error that only a leader can return.
func (c *Core) leaderFound(now time.Duration, l *subrequest, by ids.NodeID) {
	e := l.entry
	if e == nil {
		return
	}
	e.leader = by
	g := e.gate
	if g == nil {
		return
	}
	if g.blamed != by {
		c.clearBlame(now, g)
	}
	if l.gate == g {
		l.gate = nil
		if g.probe == l {
			g.probe = nil
		} else {
			l.unqueue()
		}
	}
	c.release(now, g, by)
}

// release removes a gate and resumes its subrequests. A subrequest that already has an attempt in
// flight to the leader waits for that response instead of resending.
func (c *Core) release(now time.Duration, g *gate, leader ids.NodeID) {
	c.removeGate(g)
	probe := g.probe
	g.probe = nil
	if probe != nil {
		probe.gate = nil
		switch probe.state {
		case subSent:
			c.await(now, probe)
		case subPaused:
			c.dispatch(now, probe)
		}
	}
	for l := g.followers.pop(); l != nil; l = g.followers.pop() {
		l.gate, l.hops, l.avoid = nil, 0, 0
		if !c.resume(now, l, leader) {
			c.dispatch(now, l)
		}
	}
}

// resume makes a subrequest wait for an earlier attempt to node n instead of resending, unless that
// attempt has timed out.
func (c *Core) resume(now time.Duration, l *subrequest, n ids.NodeID) bool {
	for i := len(l.attempts) - 1; i >= 0; i-- {
		a := &l.attempts[i]
		if a.node != n || now-a.at >= a.timeout {
			continue
		}
		l.state, l.awaited = subSent, a.id
		c.await(now, l)
		return true
	}
	return false
}

// await arms the timer of a subrequest that is waiting for a response.
func (c *Core) await(now time.Duration, l *subrequest) {
	if l.gate != nil {
		c.setTimer(l, now+probeTimeout)
		return
	}
	c.setTimer(l, now+l.attempt(l.awaited).timeout)
}

// probeTimedOut handles a probe that got no response. If another replica named the node as leader,
// it is probably just slow, so the subrequests waiting at the gate are sent there too. Otherwise
// the probe tries the next node.
func (c *Core) probeTimedOut(now time.Duration, l *subrequest) {
	g, n := l.gate, l.attempt(l.awaited).node
	if g.entry.leader == n && c.healthy(now, n) {
		c.release(now, g, n)
		return
	}
	c.elsewhere(now, l, n)
}
