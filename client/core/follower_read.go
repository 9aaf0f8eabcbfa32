package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Follower reads.
//
// A read with kv.FlagAnyCopy goes to the nearest replica. If that replica cannot serve it (its
// closed timestamp is too low), the request goes to the leader with the flag still set, which tells
// the leader that follower reads are in use. If a replica is silent or lost, the next nearest is
// tried, so these reads need no leader.
//
// Distance is the ping round-trip time. A node not measured within measureEvery is pinged alongside
// the request, and is not chosen until it has been measured once. Replicas at about the same
// distance take turns, to share the load.

const (
	measureEvery = time.Minute
	// A replica counts as nearest if its round-trip time exceeds the lowest by at most 25% plus
	// sameTrip.
	sameTrip = 200 * time.Microsecond
)

// sendNear sends a subrequest to the nearest replica. It returns false if the subrequest should be
// routed to the leader instead.
func (c *Core) sendNear(now time.Duration, l *subrequest, e *entry) bool {
	n := c.nearest(now, l, e)
	if n == 0 && (e.gate != nil || e.leader == 0 || !c.healthy(now, e.leader)) {
		n = c.anyReplica(now, l, e)
	}
	if n == 0 || l.gate != nil {
		// route to the leader; a follower is tried later if the leader does not respond
		return false
	}
	if !c.clip(now, l, e) {
		return true
	}
	if n == e.leader {
		// The flag would tell the leader that a follower could not serve the read. No follower was
		// tried, so clear it.
		l.entry = e
		l.req.Flags &^= kv.FlagAnyCopy
		c.send(now, l, n, false)
		l.req.Flags |= kv.FlagAnyCopy
		return true
	}
	l.entry = nil // the response will not identify the range's leader
	c.send(now, l, n, false)
	return true
}

// nearest returns the nearest healthy replica other than the one that failed last, or 0 if none has
// been measured.
func (c *Core) nearest(now time.Duration, l *subrequest, e *entry) ids.NodeID {
	var room [8]*link
	links, best := room[:0], time.Duration(0)
	for _, n := range e.replicas {
		if n == l.avoid || !c.healthy(now, n) {
			continue
		}
		k := c.link(n)
		c.measure(now, k)
		if k.rtt == 0 {
			continue
		}
		if links = append(links, k); best == 0 || k.rtt < best {
			best = k.rtt
		}
	}
	near := links[:0]
	for _, k := range links {
		if k.rtt <= best+best/4+sameTrip {
			near = append(near, k)
		}
	}
	if len(near) == 0 {
		return 0
	}
	return near[l.order%uint64(len(near))].node
}

// anyReplica picks a replica when neither the distances nor the leader are known.
func (c *Core) anyReplica(now time.Duration, l *subrequest, e *entry) ids.NodeID {
	for range e.replicas {
		n := e.replicas[l.turn%len(e.replicas)]
		l.turn++
		if n != l.avoid && c.healthy(now, n) {
			return n
		}
	}
	return 0
}

// measure pings a node whose round-trip time is unknown or old.
func (c *Core) measure(now time.Duration, k *link) {
	if k.ping != 0 || k.pinged != 0 && now-k.pinged < measureEvery {
		return
	}
	if k.outstanding == 0 {
		k.heard, k.excused = now, 0
	}
	c.sendPing(now, k)
	if k.index == notArmed {
		c.timers.arm(&k.alarm, now+c.cfg.PingAfter)
	}
}

// refusedBy retries a follower read at the leader after a replica could not serve it.
func (c *Core) refusedBy(now time.Duration, l *subrequest, from, leader ids.NodeID, current bool) {
	if e := c.cache.find(l.routeKey(), l.reverse()); e != nil && e.leader == 0 && leader != from &&
		leader != 0 && c.healthy(now, leader) {
		e.leader = leader
	}
	l.refused = true
	if current {
		c.dispatch(now, l)
	}
}

// followerRead reports whether any replica may serve the subrequest.
func (l *subrequest) followerRead() bool { return l.req.Flags&kv.FlagAnyCopy != 0 && !l.refused }
