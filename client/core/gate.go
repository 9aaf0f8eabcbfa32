package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// How the client finds the new leader of a range.
//
// While the leader of a range is unknown, the gate of the range is closed. The first request
// becomes the probe, which looks for the leader. All others follow it: they wait until the probe
// has found a leader, and then all go there. So the cost of a range without a leader does not
// depend on the number of waiting requests.
//
// A probe asks every healthy replica once, without pauses, and follows a hint immediately. Then it
// pauses: 2 ms at first, then twice as long each time, with jitter. The limit is fastPause in the
// first second (by then an election is over, or will not end soon), and BackoffMax afterwards. If
// there are very many gates, the pauses are longer, so that all probes together stay below one per
// probeSpacing.
//
// A gate blames a node that is lost or suspect while the replicas of the range still name that
// node as the leader. They do so until their promise to it ends, which happens for all ranges at
// the same time. So of all gates that blame one node only one, the scout, keeps asking at that
// pace. When it receives a different answer, all of them ask at once. Until then the others ask
// slowly, in case their range differs.

const (
	// probeFirst is the first pause of a probe.
	probeFirst = 2 * time.Millisecond
	// fastPause bounds the pauses during the first fastFor, and so the delay with which a client
	// notices the end of an election.
	fastPause = 20 * time.Millisecond
	fastFor   = 1 * time.Second
	// probeSpacing bounds the probes of all gates together.
	probeSpacing = 50 * time.Microsecond
	// slowPause bounds the pauses of gates that rely on a scout.
	slowPause = 100 * time.Millisecond
	// probePatience is how long a probe waits for an answer before it asks the
	// next replica as well.
	probePatience = 50 * time.Millisecond
	// refreshPauses is the number of pauses after which the probe looks up the range again.
	refreshPauses = 8
)

// gate holds the requests of a range whose leader is unknown.
type gate struct {
	entry      *entry
	prev, next *gate // of all gates, the oldest first
	closed     bool  // the gate was removed
	probe      *leg  // never nil until the gate is removed
	followers  legQueue

	since  time.Duration // creation of the gate, or the last news
	pause  time.Duration // length of the last pause
	pauses int
	due    time.Duration // end of the pause
	blamed ids.NodeID    // an unhealthy node that the replicas name; 0: none
	other  bool          // in this round, a replica did not name the blamed node
}

// gateList is the list of all gates, the oldest first.
type gateList struct {
	first, last *gate
	size        int
}

// openGate creates the gate of a range, with a leg as its probe.
func (c *Core) openGate(now time.Duration, e *entry, l *leg) *gate {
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

// removeGate removes a gate from the core. Legs that wait at it still refer to it.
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

// replaceScout chooses another gate as the scout of a node if its scout was removed.
func (c *Core) replaceScout(k *link, old *gate) {
	if k.scout != old {
		return
	}
	k.scout = nil
	for g := c.gates.first; g != nil; g = g.next {
		if g.blamed == k.node {
			k.scout = g
			if g.probe != nil && g.probe.state == legPaused && g.due > c.now+probeFirst {
				g.due = c.now + probeFirst
				c.setTimer(g.probe, g.due)
			}
			return
		}
	}
}

// follow makes a leg wait for the result of the probe.
func (c *Core) follow(l *leg, g *gate) {
	l.gate, l.entry, l.state = g, g.entry, legFollows
	g.followers.push(l)
	c.setTimer(l, 0)
}

// leaveGate removes a leg from its gate. If it was the probe, the next follower becomes the probe,
// after a pause: when many calls end together, each of them is the probe for a moment, and none
// may send a request just because of that.
func (c *Core) leaveGate(l *leg) {
	g := l.gate
	if g == nil {
		return
	}
	l.gate = nil
	if g.probe != l {
		l.unqueue()
		return
	}
	f := g.followers.pop()
	g.probe = f
	if f == nil {
		c.removeGate(g)
		return
	}
	f.turn, f.avoid, f.hops = l.turn, 0, 0
	if f.last == "" {
		f.last = l.last
	}
	f.state = legPaused
	g.due = max(g.due, c.now+probeFirst)
	c.setTimer(f, g.due)
}

// doubt lets a leg try another node than a silent one. Attempts already sent to the silent node
// stay valid.
func (c *Core) doubt(now time.Duration, l *leg, n ids.NodeID) {
	e := c.cache.find(l.routeKey(), l.reverse())
	l.avoid = n
	switch {
	case l.mayAskCopies():
		c.again(now, l)
	case e == nil || e.suspect || e.leader != 0 || l.gate != nil:
		c.again(now, l)
	case e.gate != nil:
		c.follow(l, e.gate)
	default:
		g := c.openGate(now, e, l)
		g.blamed = n
		c.rest(now, g, 0)
	}
}

// rest makes the probe of a gate pause, for at least the given time.
func (c *Core) rest(now time.Duration, g *gate, atLeast time.Duration) {
	fast, slow := c.cfg.BackoffMax, c.cfg.BackoffMax
	if now-g.since >= fastFor && g.blamed != 0 && c.scouts(g) {
		fast = min(fast, slowPause) // only one probe for all ranges of the node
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
	l.state = legPaused
	g.due = now + max(d, 1)
	c.setTimer(l, g.due)
}

// scouts reports whether a gate is the scout of the node that it blames. If there is none, it
// becomes the scout.
func (c *Core) scouts(g *gate) bool {
	k := c.link(g.blamed)
	if s := k.scout; s == nil || s.closed || s.blamed != k.node {
		k.scout = g
	}
	return k.scout == g
}

// unled handles the answer of a replica that named no healthy leader: either none, or a node that
// is suspect or lost.
func (c *Core) unled(now time.Duration, g *gate, named ids.NodeID) {
	if named != g.blamed {
		c.news(now, g)
	}
	switch {
	case named == 0:
		g.other = true
	case !g.other:
		g.blamed = named
	}
}

// news is called when a replica does not name the blamed node. The promise to that node has ended
// for all ranges, so all gates that blame it ask now.
func (c *Core) news(now time.Duration, g *gate) {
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
			c.fire(now, o)
		}
	}
}

// revived is called when a suspect or lost node sends a frame. Requests that waited for it go
// there.
func (c *Core) revived(now time.Duration, n ids.NodeID) {
	c.link(n).scout = nil
	for g := c.gates.first; g != nil; {
		next := g.next
		if g.blamed == n {
			g.blamed, g.since, g.pause = 0, now, 0
			if g.entry.leader == 0 && !c.link(n).leaving && g.entry.holds(n) {
				g.entry.leader = n
			}
			c.fire(now, g)
		}
		g = next
	}
}

// fire ends the pause of a gate. It only affects gates that pause, and no leg except the probe
// leaves its gate here, so a caller may iterate over the gates.
func (c *Core) fire(now time.Duration, g *gate) {
	if l := g.probe; !g.closed && l != nil && l.state == legPaused {
		c.dispatch(now, l)
	}
}

// led is called when a node has served a request, or refused it for a reason that only a leader
// has. All requests that wait for the range go to that node.
func (c *Core) led(now time.Duration, l *leg, by ids.NodeID) {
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
		c.news(now, g)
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

// release removes a gate: all legs that wait at it continue. A leg that already has an attempt at
// the leader waits for its answer.
func (c *Core) release(now time.Duration, g *gate, leader ids.NodeID) {
	c.removeGate(g)
	probe := g.probe
	g.probe = nil
	if probe != nil {
		probe.gate = nil
		switch probe.state {
		case legSent:
			c.await(now, probe)
		case legPaused:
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

// resume makes a leg wait for an earlier attempt instead of sending the same request again, unless
// the attempt has timed out.
func (c *Core) resume(now time.Duration, l *leg, n ids.NodeID) bool {
	for i := len(l.attempts) - 1; i >= 0; i-- {
		a := &l.attempts[i]
		if a.node != n || now-a.at >= a.timeout {
			continue
		}
		l.state, l.drives = legSent, a.id
		c.await(now, l)
		return true
	}
	return false
}

// await arms the timer of a leg that waits for an answer.
func (c *Core) await(now time.Duration, l *leg) {
	if l.gate != nil {
		c.setTimer(l, now+probePatience)
		return
	}
	c.setTimer(l, now+l.attempt(l.drives).timeout)
}

// impatient is called when a probe has waited too long for an answer. If a hint led it to the
// node, that node probably leads but is slow, so the followers go there, too. Otherwise the probe
// asks the next node.
func (c *Core) impatient(now time.Duration, l *leg) {
	g, n := l.gate, l.attempt(l.drives).node
	if g.entry.leader == n && c.healthy(now, n) {
		c.release(now, g, n)
		return
	}
	c.elsewhere(now, l, n)
}
