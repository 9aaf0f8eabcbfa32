package core

import (
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Nodes abort a transaction whose locks are old, unless its client sends heartbeats
// (ranges/txn_resolver.go). Most commits end before the first one is due.
//
// Heartbeats stop while the commit makes no progress, for example because one of its ranges has no
// quorum. Otherwise its locks would make keys of healthy ranges unavailable too.

const (
	// heartbeatInterval is the time between heartbeats. It is well below the age at which nodes
	// abort a transaction whose lock blocks another request.
	heartbeatInterval = 200 * time.Millisecond
	// heartbeatTTL is how long locks remain after the client's last heartbeat. stallTimeout is how
	// long a commit may go without any response before heartbeats stop. Both are extended by
	// commit.scaled.
	heartbeatTTL = time.Second
	stallTimeout = 3 * time.Second
	// maxTimeoutDoublings limits how many times earlier timed-out attempts (Commit.Timeouts) double
	// a timeout.
	maxTimeoutDoublings = 3
)

// startHeartbeats arms the timer, which runs until the commit ends.
func (m *commit) startHeartbeats() {
	c := m.core
	if m.timer.index != notArmed {
		return
	}
	c.nextOrder++
	m.timer.order, m.timer.run, m.progress = c.nextOrder, m.heartbeat, c.now
	c.timers.arm(&m.timer, c.now+heartbeatInterval)
}

// heartbeat sends one heartbeat to each node with a replica of a written range. Heartbeats are not
// retried, and responses are ignored.
func (m *commit) heartbeat(now time.Duration) {
	c := m.core
	c.timers.arm(&m.timer, now+heartbeatInterval)
	links, keys := m.heartbeatTargets()
	var trip time.Duration
	for _, k := range links {
		trip = max(trip, k.rtt)
	}
	timeout := m.scaled(stallTimeout, trip)
	if m.uploading() {
		timeout += maxUploadTime
	}
	if now-m.progress > timeout {
		m.abortStalled()
		return
	}
	ttl := min(m.scaled(heartbeatTTL, trip), kv.MaxHeartbeatTTL)
	for i, k := range links {
		if k.leaving || k.lost > now {
			continue
		}
		c.nextID++
		r := kv.Request{
			ID: c.nextID, Verb: kv.VerbHeartbeat, Key: keys[i], Identity: m.id, Ticket: m.Ticket,
			Limit: kv.TTLLimit(ttl),
		}
		c.effects.Send(k.node, &r)
		c.bypass(k, &r)
	}
}

// scaled extends a timeout by four round trips, since one lost packet delays a stream by several,
// and doubles it for each earlier attempt that timed out.
func (m *commit) scaled(timeout, trip time.Duration) time.Duration {
	return (timeout + 4*trip) << min(m.Timeouts, maxTimeoutDoublings)
}

// heartbeatTargets returns the nodes that get heartbeats, and for each a written key that it holds.
func (m *commit) heartbeatTargets() (links []*link, keys [][]byte) {
	add := func(key []byte) {
		e := m.core.cache.find(key, false)
		if e == nil {
			return
		}
		for _, n := range e.replicas {
			if k := m.core.link(n); !slices.Contains(links, k) {
				links, keys = append(links, k), append(keys, key)
			}
		}
	}
	add(m.ops[0].Key)
	for _, p := range m.parts {
		add(m.ops[p.from].Key)
	}
	return links, keys
}

// uploading reports whether a request of the commit is large, or is queued behind large ones, on
// its way to a known leader.
func (m *commit) uploading() bool {
	for call := range m.calls {
		l := &call.op.page
		switch {
		case l.gate != nil:
		case l.state == subWaits && l.waited.window.bytes > 0,
			l.state == subSent && l.attempt(l.awaited).link.window.bytes > 0:
			return true
		}
	}
	return false
}
