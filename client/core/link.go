package core

import (
	"cmp"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Failure detection.
//
// When a stream breaks, the driver calls Lost, and the core immediately resends that node's
// outstanding requests elsewhere. A frozen or partitioned node does not break its stream; it just
// stops responding. If a node with outstanding requests sends nothing for PingAfter, the core pings
// it. Nodes respond to pings on the stream's goroutine, even while their Raft workers are busy. If
// nothing arrives for another PingAfter (or two round trips, if longer), the core marks the node as
// suspect: it queries other nodes about the node's ranges, but still accepts its responses. Any
// frame from the node clears the mark.
//
// A request whose caller has given up still counts until the node sends something. Otherwise a
// client whose deadlines are all below PingAfter would never ping a frozen node.
//
// A suspect node may only be busy, and redirecting its requests would then add load, so a false
// positive must be cheap. Only one range, the scout, queries the other nodes (gate.go). While they
// report the suspect node as leader, all requests keep waiting for it. Once they report a different
// leader or no leader, the core probes all of the node's ranges.

const (
	// lostTime is how long a node is deprioritized after its stream breaks.
	lostTime = 1 * time.Second
	// redialEvery is how often the core tries a lost node that others name as the leader.
	redialEvery = 50 * time.Millisecond
	// resetAfter is how long a stream may be silent before the core closes it. TCP backs off its
	// retransmissions, whereas a new connection works as soon as the network does.
	resetAfter = 2 * time.Second
	// If a timer fires more than lateWake after its due time, the process was paused, and there may
	// be unread responses.
	lateWake = 10 * time.Millisecond
)

// verbPing is a deliberately invalid verb that serves as a ping: the node rejects the request but
// keeps the stream open. The response proves that the node is alive, and its frame carries a clock
// stamp that new writes can use as their floor.
const verbPing kv.Verb = 0

// Resetter is an Effects that can close a stream that has been silent for too long. It must then
// call Lost for the node.
type Resetter interface {
	Reset(n ids.NodeID)
}

// link is the state of the connection to a node.
type link struct {
	alarm
	node        ids.NodeID
	outstanding int // outstanding attempts, including the ping
	// when the node last sent a frame or, if later, when the client started waiting for it
	heard   time.Duration
	excused time.Duration // how long this process was paused during that wait
	ping    uint64        // ID of the outstanding ping, or 0
	pinged  time.Duration // when it was sent
	rtt     time.Duration // shortest recent round-trip time; 0 if unknown
	latency time.Duration // like rtt, but from requests, so it is known without a ping
	owes    bool          // it has sent nothing since a request whose caller has given up
	suspect bool
	leaving bool          // the node has announced that it is stopping
	lost    time.Duration // after the stream breaks, the node is deprioritized until this time
	redial  time.Duration // do not try the node before this time, even if it is named as leader
	scout   *gate         // the gate that probes on behalf of all gates waiting for this node
	window  window
}

// link returns the link to a node. There are few nodes, so links are never removed.
func (c *Core) link(n ids.NodeID) *link {
	k := c.links[n]
	if k == nil {
		c.nextOrder++
		k = &link{node: n}
		k.window.maxRequests = cmp.Or(c.cfg.Window, windowRequests)
		k.alarm = alarm{order: c.nextOrder, index: notArmed, link: k}
		c.links[n] = k
	}
	return k
}

// healthy reports whether a node is not suspect, leaving or lost.
func (c *Core) healthy(now time.Duration, n ids.NodeID) bool {
	k := c.links[n]
	return k == nil || !k.suspect && !k.leaving && k.lost <= now
}

// awaited reports whether the node's silence counts against it.
func (k *link) awaited() bool { return k.outstanding > 0 || k.owes }

// noteAbandoned keeps waiting for the nodes that have left the subrequest unanswered.
func (l *subrequest) noteAbandoned() {
	for i := range l.attempts {
		if a := &l.attempts[i]; a.link.heard <= a.at {
			a.link.owes = true
		}
	}
}

// expectResponse records one more outstanding request to the node.
func (c *Core) expectResponse(now time.Duration, k *link) {
	if !k.awaited() {
		k.heard, k.excused = now, 0
	}
	k.outstanding++
	if k.index == notArmed {
		c.timers.arm(&k.alarm, now+c.cfg.PingAfter)
	}
}

// AssumeRoundTrip sets the round-trip time of the nodes that have not answered a ping yet. Without
// it, a distant client would take each node for failed during its first request.
func (c *Core) AssumeRoundTrip(d time.Duration) { c.assumedRTT = d }

// RoundTrip returns the longest round-trip time to a node, as far as it is known.
func (c *Core) RoundTrip() time.Duration {
	longest := c.assumedRTT
	for _, k := range c.links {
		longest = max(longest, k.rtt)
	}
	return longest
}

// checkSilence checks whether a node has been silent for too long.
func (c *Core) checkSilence(now time.Duration, k *link, late time.Duration) {
	if !k.awaited() {
		return // the next attempt rearms the alarm
	}
	if late > lateWake && k.excused < c.cfg.PingAfter {
		// Discount the time that this process was not running, but only up to a limit. Otherwise a
		// process whose timers are always late would wait forever.
		k.heard += late
		k.excused += late
		c.timers.arm(&k.alarm, now+lateWake)
		return
	}
	quiet := k.heard + c.cfg.PingAfter
	timeout := max(c.cfg.PingAfter, 2*cmp.Or(k.rtt, c.assumedRTT)) + k.window.bufferDelay()
	if now >= quiet {
		c.bypass(k, &kv.Request{Verb: verbPing, Key: []byte{kv.UserPrefix}})
	}
	defer c.pingSoon(now, k)
	switch {
	case now < quiet:
		c.timers.arm(&k.alarm, quiet)
	case k.ping == 0:
		c.sendPing(now, k)
		c.timers.arm(&k.alarm, now+timeout)
	case now < max(quiet, k.pinged)+timeout:
		c.timers.arm(&k.alarm, max(quiet, k.pinged)+timeout)
	case !k.suspect:
		c.timers.arm(&k.alarm, now+resetAfter)
		c.suspect(now, k)
	case now < k.heard+resetAfter:
		c.timers.arm(&k.alarm, k.heard+resetAfter)
	default:
		k.heard = now // restart the timeout while waiting for the driver to call Lost
		c.timers.arm(&k.alarm, now+resetAfter)
		if r, ok := c.effects.(Resetter); ok {
			r.Reset(k.node)
			return
		}
		k.outstanding-- // without a Resetter, the stream may have dropped the ping
		c.sendPing(now, k)
	}
}

// pingSoon schedules the next ping on the second stream while large requests block the first.
func (c *Core) pingSoon(now time.Duration, k *link) {
	if next := now + c.cfg.PingAfter; k.window.bytes > 0 && k.due > next {
		c.timers.arm(&k.alarm, next)
	}
}

func (c *Core) sendPing(now time.Duration, k *link) {
	c.nextID++
	k.ping, k.pinged = c.nextID, now
	k.outstanding++
	c.effects.Send(k.node, &kv.Request{ID: k.ping, Verb: verbPing, Key: []byte{kv.UserPrefix}})
}

// suspect marks a silent node as suspect. Its outstanding attempts stay valid while the core also
// tries other nodes.
func (c *Core) suspect(now time.Duration, k *link) {
	k.suspect = true
	c.cache.forgetLeader(k.node)
	c.disperse(k)
	for _, id := range c.sentTo(k.node) {
		if l := c.attempts[id]; l != nil && l.current(id) {
			l.note(k.node, "not responding")
			c.avoidSilent(now, l, k.node)
		}
	}
}

// alive records that the node sent a frame, and reports whether it was suspect or lost.
func (k *link) alive(now time.Duration) (missed bool) {
	missed = k.suspect || k.lost > now
	k.heard, k.excused, k.owes, k.suspect, k.lost = now, 0, false, false, 0
	return missed
}

// Heard reports that a frame has arrived from a node. Drivers call it for frames without responses;
// Response implies it.
func (c *Core) Heard(now time.Duration, from ids.NodeID) {
	c.now = now
	if c.link(from).alive(now) {
		c.revived(now, from)
	}
	c.finish(now)
}

// Leaving reports that a node is shutting down and has transferred its leaderships. It will respond
// to what it has received, but the core sends it nothing more. Lost must follow.
func (c *Core) Leaving(now time.Duration, n ids.NodeID) {
	c.now = now
	c.link(n).leaving = true
	c.disperse(c.link(n))
	c.cache.forgetLeader(n)
	c.finish(now)
}

// ponged handles the response to a ping.
func (c *Core) ponged(now time.Duration, k *link) {
	k.ping = 0
	k.outstanding--
	trip := now - k.pinged
	if k.rtt > 0 {
		// The shortest round trip approximates the network latency; any excess is processing time.
		trip = min(trip, k.rtt+k.rtt/4+1)
	}
	k.rtt = trip
}

// noteLatency lowers the estimate at once, but raises it only over many slow responses.
func (k *link) noteLatency(took time.Duration) {
	if k.latency > 0 {
		took = min(took, k.latency+k.latency/4+1)
	}
	k.latency = took
}

// Lost reports that the stream to a node broke or could not be opened. The core immediately resends
// its outstanding requests elsewhere, with the same write IDs. Drivers must first call NotSent for
// requests that were definitely never sent.
func (c *Core) Lost(now time.Duration, n ids.NodeID) {
	c.now = now
	c.markLost(now, n)
	k := c.link(n)
	k.leaving = false
	c.timers.disarm(&k.alarm) // it may be set for a reset, long after the next stream needs a ping
	c.forgetStamp(n)
	c.cancelled.lost(c, k)
	if k.ping != 0 {
		k.ping = 0
		k.outstanding--
	}
	for _, id := range c.sentTo(n) {
		if l := c.attempts[id]; l != nil {
			l.open = l.open || !l.attempt(id).ping
			c.attemptLost(now, l, id, "the connection broke")
		}
	}
	c.finish(now)
}

// NotSent reports that an attempt never left this process. The core retries it elsewhere, and it
// does not make the outcome uncertain.
func (c *Core) NotSent(now time.Duration, n ids.NodeID, id uint64) {
	c.now = now
	if k := c.link(n); k.ping == id {
		k.ping = 0
		k.outstanding--
		c.markLost(now, n)
	} else if l := c.attempts[id]; l != nil && l.attempt(id).node == n {
		c.markLost(now, n)
		c.attemptLost(now, l, id, "unreachable")
	} else {
		c.cancelled.remove(c, id)
	}
	c.finish(now)
}

// sentTo returns the unanswered attempts to a node, in the order they were sent.
func (c *Core) sentTo(n ids.NodeID) (hit []uint64) {
	for id, l := range c.attempts {
		if l.attempt(id).node == n {
			hit = append(hit, id)
		}
	}
	slices.Sort(hit)
	return hit
}

// attemptLost removes an attempt that will never be answered. If it is the current attempt, the
// subrequest is retried elsewhere.
func (c *Core) attemptLost(now time.Duration, l *subrequest, id uint64, why string) {
	n, current := l.attempt(id).node, l.current(id)
	c.forget(l, id)
	l.note(n, why)
	if current {
		c.elsewhere(now, l, n)
	}
	c.finishHeld(now, l)
}

// markLost makes a node the last choice for lostTime, and removes it as the cached leader of all
// ranges.
func (c *Core) markLost(now time.Duration, n ids.NodeID) {
	k := c.link(n)
	if k.lost <= now {
		c.cache.forgetLeader(n)
		k.redial = now + redialEvery
	}
	// unlike a suspect node, a lost node may be dialled again
	k.lost, k.owes, k.suspect = now+lostTime, false, false
	c.disperse(k)
}
