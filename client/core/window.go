package core

import (
	"cmp"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Client-side backpressure.
//
// A client that sends more than a node can process only fills queues: responses are late, late
// requests are retried elsewhere, and a node that stops reading cannot respond to pings. So each
// link has a window, shared by all calls, which limits the number of requests in flight and the
// bytes of large requests. Further requests queue in the client. The attempt timeout does not apply
// to them, and if their deadline passes before they are sent, they were definitely not applied.
//
// A node's throughput depends on its disks and on other writers, so the byte limit adapts to the
// responses to large requests. A response that takes slowResponse longer than the fastest, or an
// overload rejection, halves the limit; requests sent before a reduction cannot trigger another.
// Other responses raise the limit while requests are waiting. Small requests do not queue behind
// large ones.
//
// The request limit adapts in the same way, but less aggressively, since its only purpose is to
// keep a node from working on abandoned or duplicated requests. A response therefore counts as late
// only after lateResponse, or if its caller has given up. A cancelled request keeps its slot until
// it is answered, since the node still has to process it.
//
// A reservation waits on the node for other transactions, so its latency does not reflect the
// node's load. The window ignores the latency of reservations and conflicts. Reservations may fill
// only part of the window, because the transaction that holds a reservation must not queue behind
// those that are waiting for it.
//
// If callers give up while queued here, demand exceeds the node's capacity. In FIFO order each
// request would be admitted just before its deadline, and all work would be wasted. So while
// callers often give up, newer requests overtake those that have already waited for much of the
// typical timeout (queue_delay.go).

const (
	// windowRequests is the default limit on requests in flight. A node stops reading a stream at
	// 4096 unanswered requests; staying below that ensures that it still reads pings.
	windowRequests     = 4000
	windowReservations = 1000 // how many of those may be reservations
	// minWindowRequests is the lowest value to which the request limit is reduced. It is low enough
	// for a node to serve hundreds of clients without their requests timing out.
	minWindowRequests = 4
	// lateResponse is the latency above which the request limit is reduced. It is below the default
	// AttemptTimeout but above the latency of a slow disk, where a smaller window would only reduce
	// throughput.
	lateResponse = time.Second
	// largeRequest is the size at which a request counts against the byte limit.
	largeRequest = 16 << 10
	// The minimum, initial and maximum byte limit. A request that exceeds the limit is sent alone.
	minWindowBytes   = 1 << 20
	firstWindowBytes = 4 << 20
	maxWindowBytes   = 32 << 20
	// slowResponse is the queueing delay above which the byte limit is reduced. It is well below
	// the default AttemptTimeout.
	slowResponse = 200 * time.Millisecond
	// maxDistance is the most of a write's latency that is put down to distance and not to a queue:
	// a round trip of 300 ms to the leader, and another to its followers.
	maxDistance = 600 * time.Millisecond
)

// window limits the requests in flight on a link.
type window struct {
	maxRequests  int           // hard limit on requests in flight
	reduced      int           // reduced limit while responses are late; 0 means maxRequests
	requests     int           // requests in flight that have not timed out
	reservations int           // reservations in flight, not included in requests
	bytes        int           // bytes of large requests in flight
	limit        int           // byte limit; 0 means firstWindowBytes
	narrowed     time.Duration // when limit was last halved
	fastest      time.Duration // lowest latency of a large request that succeeded; 0 if none has
	thinned      time.Duration // when reduced was last halved
	large        subQueue      // large and small hold the subrequests waiting for capacity
	small        subQueue
	// subrequests of either size that waited too long; newer ones are admitted first
	stale     subQueue
	reserving subQueue // reservations waiting for capacity
	delay     queueDelay
	listed    bool // the link is in Core.admittable
	reroute   bool // the waiting subrequests must be rerouted
	admitting bool // admit is draining the queues, so sends must not requeue
	admitted  int  // subrequests admitted after waiting
}

// fits reports whether a request with this many counted bytes may be sent.
func (w *window) fits(bytes int) bool {
	return w.requests < w.width() && w.requests+w.reservations < w.maxRequests &&
		(bytes == 0 || w.bytes == 0 || w.bytes+bytes <= w.bytesLimit())
}

// fitsReservation reports whether another reservation may be sent.
func (w *window) fitsReservation() bool {
	return w.reservations < windowReservations && w.requests+w.reservations < w.maxRequests
}

// reserves reports whether the request is a reservation, which waits in a queue on the node.
func (l *subrequest) reserves() bool {
	return l.req.Verb == kv.VerbReserve && l.req.Flags&kv.FlagDone == 0
}

func (w *window) width() int { return cmp.Or(w.reduced, w.maxRequests) }

func (w *window) bytesLimit() int {
	if w.limit == 0 {
		return firstWindowBytes
	}
	return w.limit
}

// countedBytes returns how many bytes of a request count against the window's byte limit. It
// returns 0 for small requests and reservations.
func (l *subrequest) countedBytes() int {
	n := len(l.req.Value) + len(l.req.Expected)
	for i := range l.req.Ops {
		n += len(l.req.Ops[i].Key) + len(l.req.Ops[i].Value) + len(l.req.Ops[i].Expected)
	}
	for i := range l.req.Checks {
		n += len(l.req.Checks[i].Key) + len(l.req.Checks[i].End)
	}
	if n < largeRequest || l.reserves() {
		return 0
	}
	return n
}

// enter takes a window slot for an attempt and returns true, or queues the subrequest and returns
// false if it has to wait. Leader probes are always admitted, because there are few of them and
// many other requests depend on them.
func (c *Core) enter(l *subrequest, k *link, bytes int, reserves bool) bool {
	w := &k.window
	q, room := &w.small, w.fits(bytes)
	switch {
	case reserves:
		q, room = &w.reserving, w.fitsReservation()
	case bytes > 0:
		q = &w.large
	}
	if l.gate != nil || l.req.Urgent() || (q.first == nil || w.admitting) && room {
		w.take(1, bytes, reserves)
		return true
	}
	if !l.sent {
		l.renew()
	}
	if l.waited == nil {
		l.since = c.now
	}
	l.state, l.waited = subWaits, k
	q.push(l)
	c.setTimer(l, 0)
	return false
}

// freeSlot frees an attempt's window slot. It is idempotent.
func (c *Core) freeSlot(a *attempt) {
	if !a.counted {
		return
	}
	a.counted = false
	c.vacate(a.link, a.bytes, a.reserves)
}

// take adds n requests and their counted bytes to the window.
func (w *window) take(n, bytes int, reserves bool) {
	if reserves {
		w.reservations += n
		return
	}
	w.requests += n
	w.bytes += bytes
}

// vacate frees one request's slot.
func (c *Core) vacate(k *link, bytes int, reserves bool) {
	w := &k.window
	w.take(-1, -bytes, reserves)
	if w.waits() {
		c.scheduleAdmit(k)
	}
}

// waits reports whether any subrequest is queued.
func (w *window) waits() bool {
	return w.small.first != nil || w.large.first != nil || w.stale.first != nil ||
		w.reserving.first != nil
}

// scheduleAdmit schedules admit to run for the link at the end of this step.
func (c *Core) scheduleAdmit(k *link) {
	if !k.window.listed {
		k.window.listed = true
		c.admittable = append(c.admittable, k)
	}
}

// disperse reroutes the subrequests queued at a failed link.
func (c *Core) disperse(k *link) {
	if k.window.waits() {
		k.window.reroute = true
		c.scheduleAdmit(k)
	}
}

// admit sends as many of the link's queued subrequests as the window allows.
func (c *Core) admit(now time.Duration, k *link) {
	w := &k.window
	w.listed = false
	queues := [...]*subQueue{&w.large, &w.small, &w.stale, &w.reserving}
	if w.reroute {
		w.reroute = false
		var all []*subrequest // drain first, since some may queue here again
		for _, q := range queues {
			for l := q.pop(); l != nil; l = q.pop() {
				l.state = subIdle
				all = append(all, l)
			}
		}
		for _, l := range all {
			c.dispatch(now, l)
		}
		return
	}
	w.admitting = true
	for w.reserving.first != nil && w.fitsReservation() {
		l := w.reserving.pop()
		l.state = subIdle
		c.dispatch(now, l)
	}
	for _, q := range queues[:2] {
		for w.fresh(now, q) && w.fits(q.first.countedBytes()) {
			c.proceed(now, w, q.pop())
		}
	}
	for w.stale.last != nil && w.fits(w.stale.last.countedBytes()) {
		l := w.stale.last // the newest request has the most time left before its deadline
		l.unqueue()
		c.proceed(now, w, l)
	}
	w.admitting = false
}

// proceed sends an admitted subrequest. Once every oldestEvery admissions it also admits the oldest
// subrequest in the stale queue, so that callers without a deadline do not starve.
func (c *Core) proceed(now time.Duration, w *window, l *subrequest) {
	w.delay.grow()
	l.state = subIdle
	c.dispatch(now, l)
	w.admitted++
	if l := w.stale.first; w.admitted%oldestEvery == 0 && l != nil && w.fits(l.countedBytes()) {
		c.proceed(now, w, w.stale.pop())
	}
}

// onResponse adapts the window to a response's latency and to overload rejections.
func (w *window) onResponse(now time.Duration, a *attempt, code kv.Code) {
	overloaded := code == kv.CodeOverloaded
	if !overloaded { // rejections are fast and may be specific to one key, so ignore their latency
		w.pace(now, a.at, now-a.at > lateResponse+2*a.link.rtt)
	}
	if a.bytes == 0 {
		return
	}
	// The link's round-trip time would not do, because it omits the leader's wait for a quorum.
	if code == kv.CodeOK && (w.fastest == 0 || now-a.at < w.fastest) {
		w.fastest = max(now-a.at, 1)
	}
	limit := w.bytesLimit()
	switch {
	case overloaded || now-a.at > slowResponse+min(w.fastest, maxDistance):
		if a.at >= w.narrowed {
			w.limit, w.narrowed = max(limit/2, minWindowBytes), now
		}
	case w.large.first != nil:
		w.limit = min(limit+a.bytes/4, maxWindowBytes)
	}
}

// pace adjusts the request limit after a response. sent is when the request was sent. A late
// response is ignored if few requests are in flight, because this client's load did not cause it.
func (w *window) pace(now, sent time.Duration, late bool) {
	switch {
	case late:
		if sent >= w.thinned && w.requests > minWindowRequests {
			w.reduced, w.thinned = max(min(w.requests, w.width())/2, minWindowRequests), now
		}
	case w.reduced != 0 && w.waits():
		w.reduced = min(w.reduced+1, w.maxRequests)
	}
}
