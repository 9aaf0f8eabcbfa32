package membudget

import (
	"container/list"
	"time"
)

// queue orders the waiters of one stage and size class; see "Overload" in doc.go. It is guarded by
// Budget.mu.
type queue struct {
	running int // the sum of Claim.running

	// These hold *waiter, and are served in this order.
	growers list.List // those that hold memory already, the largest first
	timely  list.List // the oldest first
	late    list.List // the newest first

	// A round lasts until the queue has granted as much as was running when it began. That is about
	// how long a call holds its memory.
	roundBegan, lastRound time.Duration
	roundLeft             int // bytes

	granted time.Duration // when it last granted memory
	refused *Conn         // the last to be refused since the previous sweep, if any
}

type waiter struct {
	demand
	since, timeout time.Duration
	favoured       bool // it is never late, because a connection was closed for it
	result         chan error

	list    *list.List // nil once it has its result
	element *list.Element
}

func (w *waiter) moveToFront(l *list.List) {
	w.list.Remove(w.element)
	w.list, w.element = l, l.PushFront(w)
}

func (w *waiter) finish(err error) {
	w.list.Remove(w.element)
	w.list = nil
	w.claim.update(func() { w.claim.waits-- })
	w.result <- err
}

func (q *queue) empty() bool { return q.growers.Len()+q.timely.Len()+q.late.Len() == 0 }

func (q *queue) push(w *waiter) {
	if q.empty() { // without waiters, the time between grants says nothing about the calls
		q.roundBegan, q.roundLeft = w.since, q.running
	}
	if !w.grows() {
		w.list, w.element = &q.timely, q.timely.PushBack(w)
		return
	}
	w.list = &q.growers
	for e := q.growers.Front(); e != nil; e = e.Next() {
		if e.Value.(*waiter).claim.held < w.claim.held {
			w.element = q.growers.InsertBefore(w, e)
			return
		}
	}
	w.element = q.growers.PushBack(w)
}

func (q *queue) countGrant(now time.Duration, bytes int) {
	q.granted = now
	if q.roundLeft -= bytes; q.roundLeft <= 0 && !q.empty() {
		q.lastRound = now - q.roundBegan
		q.roundBegan, q.roundLeft = now, q.running+bytes
	}
}

// isLate reports whether a waiter might not finish in the time that it has left. The margin is
// wide, because the client still has to read what the network has buffered.
func (q *queue) isLate(w *waiter, now time.Duration) bool {
	const margin = 3
	needed := margin * max(q.lastRound, now-q.roundBegan)
	return w.timeout > 0 && !w.favoured &&
		now-w.since > min(max(w.timeout-needed, w.timeout/10), w.timeout/2)
}

// next returns the waiter whose turn it is, or nil.
func (b *Budget) next(q *queue) *waiter {
	if w := b.firstWithinShare(&q.growers); w != nil {
		return w
	}
	for w := b.firstWithinShare(&q.timely); w != nil; w = b.firstWithinShare(&q.timely) {
		if !q.isLate(w, b.now()) {
			return w
		}
		w.moveToFront(&q.late)
	}
	return b.firstWithinShare(&q.late)
}

func (b *Budget) firstWithinShare(l *list.List) *waiter {
	for e := l.Front(); e != nil; e = e.Next() {
		if w := e.Value.(*waiter); b.withinShare(w.demand) {
			return w
		}
	}
	return nil
}

// favourOne gives the next turn to the newest waiter with a short timeout. The memory of an evicted
// client would otherwise go to the next one that trickles, because those have waited longer.
func (q *queue) favourOne() {
	var best *waiter
	for _, w := range q.waiters() {
		if w.timeout > 0 && !w.favoured && w.list != &q.growers &&
			(best == nil || w.timeout-w.since < best.timeout-best.since) {
			best = w
		}
	}
	if best != nil {
		best.favoured = true
		best.moveToFront(&q.timely)
	}
}

func (q *queue) waiters() (all []*waiter) {
	for _, l := range []*list.List{&q.growers, &q.timely, &q.late} {
		for e := l.Front(); e != nil; e = e.Next() {
			all = append(all, e.Value.(*waiter))
		}
	}
	return all
}
