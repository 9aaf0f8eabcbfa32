package core

import (
	"cmp"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// How much may be in flight to a node.
//
// A client that sends more than a node can process only fills queues: answers are late, the client
// asks elsewhere for what is late, and a node that does not read on cannot answer a ping. So each
// link has a window, which all calls share: a number of requests, and a number of bytes of large
// requests. Further requests wait here, in order. They have no attempt that could be late, and if
// their deadline passes first, they were certainly not applied.
//
// How many bytes a node can process depends on its disks and on other writers. So the window of
// bytes follows the answers to large requests. An answer that took longer than slowAnswer, or a
// refusal for lack of room, halves the window, but only once for all requests sent before that.
// Other answers widen it again while requests wait. Small requests do not wait behind large ones.
//
// The window of requests follows the answers in the same way, but with more patience: it only has
// to prevent that a node works on what nobody waits for any more, or is asked for the same thing
// twice because it is late. So an answer is too late for it after lateAnswer, or when its caller
// has given up. Such a request keeps its room until it is answered, since the node still has it.
//
// Who stands in line for a key waits at the node until it is his turn, and says nothing about the
// node by that. So the window does not follow the answers to such requests, nor those that somebody
// else was first, and those in line fill a part of it at most: whoever has the turn sends more, and
// must not wait behind those who wait for him.
//
// If callers give up while they wait here, more is asked for than the node can do. In order, each
// would then get its room when it is about to give up, and all work would be in vain. So those who
// have waited for a good part of the time after which callers give up are passed over by the
// others, as long as that happens often.

const (
	// windowRequests is below the number of unanswered requests of one stream at which a node stops
	// reading (4096), so that it still reads pings.
	windowRequests = 4000
	windowPlaces   = 1000 // of them, those who stand in line
	// minWindowRequests is so few that a node can answer those of hundreds of clients in time.
	minWindowRequests = 4
	// lateAnswer is below the default AttemptTimeout, too, and above what a slow disk takes: there
	// less in flight would only mean that less is done.
	lateAnswer = time.Second
	// largeRequest is the size from which the bytes of a request count.
	largeRequest = 16 << 10
	// The limits and the initial size of the window of bytes. A request that is larger than the
	// window is sent alone.
	minWindowBytes   = 1 << 20
	firstWindowBytes = 4 << 20
	maxWindowBytes   = 32 << 20
	// slowAnswer is well below the default AttemptTimeout.
	slowAnswer = 200 * time.Millisecond
)

// window limits what is in flight on a link.
type window struct {
	most      int           // requests that may be in flight
	wide      int           // of them, as long as answers are late; 0: most
	requests  int           // requests in flight: neither answered nor overdue
	places    int           // of those who stand in line, which are not among them
	bytes     int           // bytes of the large ones
	limit     int           // of bytes; 0: firstWindowBytes
	narrowed  time.Duration // when limit was halved last
	thinned   time.Duration // when wide was halved last
	large     legQueue      // legs that wait for room
	small     legQueue
	stale     legQueue // those of both kinds that the others pass over
	inLine    legQueue // those who want to stand in line
	patience  patience
	listed    bool // in Core.roomy
	leave     bool // the waiting legs must go elsewhere
	admitting bool // admit is sending legs from the queue, which do not wait behind it
	turns     int  // legs that have got room after they had waited
}

// room reports whether a request with this number of counted bytes may be sent.
func (w *window) room(bytes int) bool {
	return w.requests < w.width() && w.requests+w.places < w.most &&
		(bytes == 0 || w.bytes == 0 || w.bytes+bytes <= w.bytesLimit())
}

// place reports whether one more may stand in line.
func (w *window) place() bool {
	return w.places < windowPlaces && w.requests+w.places < w.most
}

// stands reports whether a request waits at the node for its turn.
func (l *leg) stands() bool {
	return l.req.Verb == kv.VerbReserve && l.req.Flags&kv.FlagDone == 0
}

func (w *window) width() int { return cmp.Or(w.wide, w.most) }

func (w *window) bytesLimit() int {
	if w.limit == 0 {
		return firstWindowBytes
	}
	return w.limit
}

// countedBytes returns the bytes that a request counts against the window.
func (l *leg) countedBytes() int {
	n := len(l.req.Value) + len(l.req.Expected)
	for i := range l.req.Ops {
		n += len(l.req.Ops[i].Key) + len(l.req.Ops[i].Value) + len(l.req.Ops[i].Expected)
	}
	for i := range l.req.Checks {
		n += len(l.req.Checks[i].Key) + len(l.req.Checks[i].End)
	}
	if n < largeRequest || l.stands() {
		return 0
	}
	return n
}

// enter reports whether an attempt may be sent. If not, its leg waits for room. Probes of a range
// without a known leader may always be sent: they are few, and many requests wait for them.
func (c *Core) enter(l *leg, k *link, bytes int, stands bool) bool {
	w := &k.window
	q, room := &w.small, w.room(bytes)
	switch {
	case stands:
		q, room = &w.inLine, w.place()
	case bytes > 0:
		q = &w.large
	}
	if l.gate != nil || l.req.Urgent() || (q.first == nil || w.admitting) && room {
		w.take(1, bytes, stands)
		return true
	}
	if !l.sent {
		l.renew()
	}
	if l.waited == nil {
		l.since = c.now
	}
	l.state, l.waited = legWaits, k
	q.push(l)
	c.setTimer(l, 0)
	return false
}

// leaves frees the room that an attempt takes in the window, once.
func (c *Core) leaves(a *attempt) {
	if !a.counted {
		return
	}
	a.counted = false
	c.vacate(a.link, a.bytes, a.stands)
}

// take notes that n requests more are in flight, with so many counted bytes.
func (w *window) take(n, bytes int, stands bool) {
	if stands {
		w.places += n
		return
	}
	w.requests += n
	w.bytes += bytes
}

// vacate frees the room of one request.
func (c *Core) vacate(k *link, bytes int, stands bool) {
	w := &k.window
	w.take(-1, -bytes, stands)
	if w.waits() {
		c.list(k)
	}
}

// waits reports whether a leg waits for room.
func (w *window) waits() bool {
	return w.small.first != nil || w.large.first != nil || w.stale.first != nil ||
		w.inLine.first != nil
}

// list makes the end of this step admit legs that wait at a link.
func (c *Core) list(k *link) {
	if !k.window.listed {
		k.window.listed = true
		c.roomy = append(c.roomy, k)
	}
}

// disperse sends legs that wait at a link elsewhere, because the link has failed.
func (c *Core) disperse(k *link) {
	if k.window.waits() {
		k.window.leave = true
		c.list(k)
	}
}

// admit continues legs that wait at a link, as far as there is room.
func (c *Core) admit(now time.Duration, k *link) {
	w := &k.window
	w.listed = false
	queues := [...]*legQueue{&w.large, &w.small, &w.stale, &w.inLine}
	if w.leave {
		w.leave = false
		var all []*leg // removed first, since some may queue here again
		for _, q := range queues {
			for l := q.pop(); l != nil; l = q.pop() {
				l.state = legIdle
				all = append(all, l)
			}
		}
		for _, l := range all {
			c.dispatch(now, l)
		}
		return
	}
	w.admitting = true
	for w.inLine.first != nil && w.place() {
		l := w.inLine.pop()
		l.state = legIdle
		c.dispatch(now, l)
	}
	for _, q := range queues[:2] {
		for w.fresh(now, q) && w.room(q.first.countedBytes()) {
			c.proceed(now, w, q.pop())
		}
	}
	for w.stale.last != nil && w.room(w.stale.last.countedBytes()) {
		l := w.stale.last // it has the most time left
		l.unqueue()
		c.proceed(now, w, l)
	}
	w.admitting = false
}

// proceed continues a leg for which there is room. After every patientTurn-th leg one goes that has
// waited longest, so that callers without a deadline do not wait for ever.
func (c *Core) proceed(now time.Duration, w *window, l *leg) {
	w.patience.grow()
	l.state = legIdle
	c.dispatch(now, l)
	w.turns++
	if l := w.stale.first; w.turns%patientTurn == 0 && l != nil && w.room(l.countedBytes()) {
		c.proceed(now, w, w.stale.pop())
	}
}

// answeredIn adapts the window to an answer: to its duration, and to whether the node had no room
// for the request.
func (w *window) answeredIn(now time.Duration, a *attempt, overloaded bool) {
	if !overloaded { // a refusal comes soon, and may be about one key
		w.pace(now, a.at, now-a.at > lateAnswer+2*a.link.trip)
	}
	if a.bytes == 0 {
		return
	}
	limit := w.bytesLimit()
	switch {
	case overloaded || now-a.at > slowAnswer:
		if a.at >= w.narrowed {
			w.limit, w.narrowed = max(limit/2, minWindowBytes), now
		}
	case w.large.first != nil:
		w.limit = min(limit+a.bytes/4, maxWindowBytes)
	}
}

// pace adapts the number of requests to the answer to one that was sent at a time. What is late
// while little is in flight says nothing about the load of this client.
func (w *window) pace(now, sent time.Duration, late bool) {
	switch {
	case late:
		if sent >= w.thinned && w.requests > minWindowRequests {
			w.wide, w.thinned = max(min(w.requests, w.width())/2, minWindowRequests), now
		}
	case w.wide != 0 && w.waits():
		w.wide = min(w.wide+1, w.most)
	}
}
