package core

import (
	"cmp"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// How the client detects a silent node.
//
// If a stream breaks, the driver reports it (Lost), and the core immediately sends everything that
// was sent there to other nodes. A node that is frozen or behind a cut cable breaks no stream: it
// just falls silent. If a node owes answers and has sent nothing at all for PingAfter, the core
// pings it. The node answers pings on the goroutine of the stream, even while its shards are busy.
// If it stays silent for the same time again (or for two round trips, if that is longer), it
// becomes suspect: the core asks other nodes about its ranges, but still accepts its answers. Any
// frame from the node ends the suspicion.
//
// A suspicion is weak evidence: the node may merely be busy, and then every request that goes to
// other nodes instead makes things worse. So a suspicion must cost almost nothing: only one range,
// the scout, asks the other nodes (gate.go). While they name the suspect as the leader, all
// requests wait for it. When they name another node or none, the core asks about all its ranges.

const (
	// lostTime is how long a node whose stream broke is the last choice.
	lostTime = 1 * time.Second
	// redialEvery is how often the core tries a lost node that others name as the leader.
	redialEvery = 50 * time.Millisecond
	// resetAfter is how long a stream may be silent before the core breaks it: TCP waits longer and
	// longer before it sends again, while a new connection works as soon as the network does.
	resetAfter = 2 * time.Second
	// lateWake: if a timer fires later than this, the process was not running, and answers that
	// arrived meanwhile may still be unread.
	lateWake = 10 * time.Millisecond
)

// verbPing is an unknown verb, which fails its request but not the stream. The answer is a sign of
// life, and its frame carries the stamp that a write needs.
const verbPing kv.Verb = 0

// Resetter is an Effects that can break a stream that has been silent for a long time. It must
// report Lost for the node afterwards.
type Resetter interface {
	Reset(n ids.NodeID)
}

// link is the state of the connection to a node.
type link struct {
	alarm
	node    ids.NodeID
	owed    int           // attempts there without an answer, the ping included
	heard   time.Duration // the last sign of life, or since when the node owes an answer
	excused time.Duration // the part of the silence since then in which this process did not run
	ping    uint64        // id of the unanswered ping; 0: none
	pinged  time.Duration // when it was sent
	trip    time.Duration // the shortest recent round trip; 0: not known
	suspect bool
	leaving bool          // the node has announced that it is stopping
	lost    time.Duration // the last choice until this time, because its stream broke
	redial  time.Duration // not tried before this time, even if others name it as the leader
	scout   *gate         // the scout among the gates that blame this node
	window  window
}

// link returns the link to a node. There are few nodes, so links are never removed.
func (c *Core) link(n ids.NodeID) *link {
	k := c.links[n]
	if k == nil {
		c.nextOrder++
		k = &link{node: n}
		k.window.most = cmp.Or(c.cfg.Window, windowRequests)
		k.alarm = alarm{order: c.nextOrder, index: notArmed, link: k}
		c.links[n] = k
	}
	return k
}

// healthy reports whether a node is neither suspect nor leaving nor lost.
func (c *Core) healthy(now time.Duration, n ids.NodeID) bool {
	k := c.links[n]
	return k == nil || !k.suspect && !k.leaving && k.lost <= now
}

// owes records that the node owes one more answer.
func (c *Core) owes(now time.Duration, k *link) {
	if k.owed == 0 {
		k.heard, k.excused = now, 0
	}
	k.owed++
	if k.index == notArmed {
		c.timers.arm(&k.alarm, now+c.cfg.PingAfter)
	}
}

// watch checks whether a node has been silent for too long.
func (c *Core) watch(now time.Duration, k *link, late time.Duration) {
	if k.owed == 0 {
		return // armed again by the next attempt
	}
	if late > lateWake && k.excused < c.cfg.PingAfter {
		// This time does not count, but only up to a limit per silence: otherwise a process whose
		// timers are always late would wait for ever.
		k.heard += late
		k.excused += late
		c.timers.arm(&k.alarm, now+lateWake)
		return
	}
	quiet := k.heard + c.cfg.PingAfter
	timeout := max(c.cfg.PingAfter, 2*k.trip) + k.window.bufferDelay()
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
		k.heard = now // until the driver reports Lost
		c.timers.arm(&k.alarm, now+resetAfter)
		if r, ok := c.effects.(Resetter); ok {
			r.Reset(k.node)
			return
		}
		k.owed-- // without Resetter, a stream may lose messages, such as this ping
		c.sendPing(now, k)
	}
}

// pingSoon keeps pings flowing on the second stream while large requests block the first.
func (c *Core) pingSoon(now time.Duration, k *link) {
	if next := now + c.cfg.PingAfter; k.window.bytes > 0 && k.due > next {
		c.timers.arm(&k.alarm, next)
	}
}

func (c *Core) sendPing(now time.Duration, k *link) {
	c.nextID++
	k.ping, k.pinged = c.nextID, now
	k.owed++
	c.effects.Send(k.node, &kv.Request{ID: k.ping, Verb: verbPing, Key: []byte{kv.UserPrefix}})
}

// suspect marks a node as suspect, because it owes answers and is silent. Requests that wait for
// it keep waiting, while the core also asks other nodes.
func (c *Core) suspect(now time.Duration, k *link) {
	k.suspect = true
	c.cache.forgetLeader(k.node)
	c.disperse(k)
	for _, id := range c.sentTo(k.node) {
		if l := c.attempts[id]; l != nil && l.current(id) {
			l.note(k.node, "is silent")
			c.doubt(now, l, k.node)
		}
	}
}

// alive records a sign of life, and reports whether the node was suspect or lost.
func (k *link) alive(now time.Duration) (missed bool) {
	missed = k.suspect || k.lost > now
	k.heard, k.excused, k.suspect, k.lost = now, 0, false, 0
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

// Leaving reports that a node is stopping. It answers what it has received, and the core sends it
// nothing more. Other nodes already lead its ranges. Lost must follow.
func (c *Core) Leaving(now time.Duration, n ids.NodeID) {
	c.now = now
	c.link(n).leaving = true
	c.disperse(c.link(n))
	c.cache.forgetLeader(n)
	c.finish(now)
}

// ponged handles the answer to a ping.
func (c *Core) ponged(now time.Duration, k *link) {
	k.ping = 0
	k.owed--
	trip := now - k.pinged
	if k.trip > 0 {
		// The shortest round trip measures the distance; anything above it is processing time.
		trip = min(trip, k.trip+k.trip/4+1)
	}
	k.trip = trip
}

// Lost reports that the stream to a node broke, or could not be opened. The core immediately sends
// all requests that were sent to it elsewhere, with the same identity. Drivers must first report
// those that were certainly never sent, with NotSent.
func (c *Core) Lost(now time.Duration, n ids.NodeID) {
	c.now = now
	c.shun(now, n)
	k := c.link(n)
	k.leaving = false
	c.unwanted.lost(c, k)
	if k.ping != 0 {
		k.ping = 0
		k.owed--
	}
	for _, id := range c.sentTo(n) {
		if l := c.attempts[id]; l != nil {
			l.open = l.open || !l.attempt(id).ping
			c.gone(now, l, id, "the connection broke")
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
		k.owed--
		c.shun(now, n)
	} else if l := c.attempts[id]; l != nil && l.attempt(id).node == n {
		c.shun(now, n)
		c.gone(now, l, id, "cannot be reached")
	} else {
		c.unwanted.remove(c, id)
	}
	c.finish(now)
}

// sentTo returns the unanswered attempts at a node, in the order of sending.
func (c *Core) sentTo(n ids.NodeID) (hit []uint64) {
	for id, l := range c.attempts {
		if l.attempt(id).node == n {
			hit = append(hit, id)
		}
	}
	slices.Sort(hit)
	return hit
}

// gone removes an attempt that will not be answered. If the leg waits for it, the leg tries
// elsewhere.
func (c *Core) gone(now time.Duration, l *leg, id uint64, why string) {
	n, current := l.attempt(id).node, l.current(id)
	c.forget(l, id)
	l.note(n, why)
	if current {
		c.elsewhere(now, l, n)
	}
	c.decide(now, l)
}

// shun makes a node the last choice for lostTime, and removes it as the known leader of all ranges.
func (c *Core) shun(now time.Duration, n ids.NodeID) {
	k := c.link(n)
	if k.lost <= now {
		c.cache.forgetLeader(n)
		k.redial = now + redialEvery
	}
	k.lost, k.suspect = now+lostTime, false // a lost node may be dialled again
	c.disperse(k)
}
