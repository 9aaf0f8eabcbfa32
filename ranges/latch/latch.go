// Package latch orders conflicting requests of a range. It does not depend on package ranges.
package latch

import (
	"math"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/invariant"
)

// Latches orders a range's conflicting requests. It must be used only on the range's Raft worker.
//
// A write acquires a hold on arrival and keeps it until it is applied or fails. Blind writes
// (unconditional puts and deletes) do not conflict with each other and are pipelined in evaluation
// order. Requests that must see the newest value (conditional writes, range deletion pages, splits,
// collecting tombstones) acquire an exclusive hold, which conflicts with all others. A request
// waits only for conflicting holds that arrived before it, so there is no starvation or deadlock.
//
// A hot key may have thousands of waiting requests. An exclusive hold among them is granted only
// after all earlier ones have ended, so a later request waits for it and skips those.
// Such a hold is a barrier.
//
// A transaction that validates its reads also latches them, in shared mode (Hold.Reads). Those
// conflict with every write, but not with each other. A writer that is waiting holds back later
// readers, so a stream of readers cannot starve it.
//
// A transaction lock is a hold that outlives its request. To avoid deadlock across ranges, a
// transaction that has locks must not wait for a request that may itself be waiting for those
// locks. A lock request therefore waits only for holds that are certain to end, and is refused
// otherwise (Lock). AbortWaiters bounds the wait for a lock.
//
// The locks of additions do not conflict with each other; see shared.go.
//
// A get or scan acquires no hold. Once leadership is confirmed, it waits for the writes evaluated
// at or below its timestamp. A write that has not been evaluated yet will get a higher timestamp.
type Latches struct {
	writes, reads index
	pauses        index  // see Pause
	arrivals      uint64 // holds entered so far
	runnable      []Waiter
	resuming      bool
	sharing       int               // holds with a shared lock
	drains        map[string]*drain // by key
}

// Waiter is a request that waits for latches.
type Waiter interface {
	// Granted is called once when no conflicting hold is left.
	Granted()
	// Aborted is called instead of Granted if leadership is lost or the wait for a lock times out.
	Aborted()
}

// Observer is an optional interface of a Waiter that times its waits.
type Observer interface {
	// Waiting is called with true when the request is blocked, and with false before it continues.
	Waiting(waiting bool)
}

func observe(op Waiter, waiting bool) {
	if o, ok := op.(Observer); ok {
		o.Waiting(waiting)
	}
}

// begins reports whether the request has to wait, and if so notifies it.
func (w *wait) begins() bool {
	if w.blockers > 0 {
		observe(w.op, true)
	}
	return w.blockers > 0
}

func grantOrWait(h *Hold, op Waiter) {
	if !h.begins() {
		op.Granted()
	}
}

// wait counts the holds that a request still waits for.
type wait struct {
	blockers int
	op       Waiter // the waiting request; nil once it is aborted
	hold     *Hold  // the hold being acquired; nil for a read
}

// Hold is what a request has latched: a set of keys or one span to write, and any keys and spans
// that it only reads.
type Hold struct {
	wait
	Keys       []string
	Start, End string   // a span, if End is not empty
	Exclusive  bool     // applies to Keys and to the span
	Blind      []string // the keys to which Exclusive does not apply, sorted
	Reads      []Span
	// Timestamp is the timestamp of the evaluated write, 0 until the write is evaluated.
	// Structural entries use EveryRead.
	Timestamp hlc.Timestamp
	// Owner, if not nil, is the transaction that holds these keys as locks. The hold lasts until
	// the transaction ends.
	Owner any
	// Rank orders the transactions that share a lock, and Joined marks one that would rather not.
	Rank   hlc.Timestamp
	Joined bool
	// Commutes marks a hold that is not exclusive, and blocks no shared lock either.
	Commutes bool
	// ending marks locks whose resolution has been proposed; see Latches.SetEnding.
	ending bool
	// Ticket, if not 0, identifies the request's reservation. The request bypasses the requests
	// that are waiting for the reservation with the same ticket. The reservation is released when
	// the request ends.
	Ticket   uint64
	Reserves bool // the hold is a reservation
	// CrossRange marks a hold that lasts until holds in another range have ended. Those may belong
	// to a transaction that also needs keys here, so a transaction with locks never waits for this
	// hold.
	CrossRange bool
	// Background marks work that can be retried later; see AbortBackground.
	Background bool
	// Age orders a write that has met a pause, and a pause.
	Age       hlc.Timestamp
	pause     *Pause  // set if the hold belongs to one
	passed    bool    // see Pass
	noTimeout bool    // its wait blocks only a key that is blocked anyway; see Narrow
	behind    []*Hold // reservations that the request uses
	users     int     // for a reservation, the unfinished requests that use it
	contended bool    // a request was refused because of this hold
	urgent    bool    // acquired with Lock, so its transaction may have locks elsewhere
	arrival   uint64  // its position among the range's holds
	queued    bool    // entered by Acquire, so it has overtaken no other hold
	waiters   []*wait
	done      bool
	unblocked int32    // how many of its first keys and spans did not make it wait
	inline    [1]*Hold // avoids an allocation for a key with no other hold
}

// Excludes reports whether the hold has a key in exclusive mode.
func (h *Hold) Excludes(key string) bool { return h.excludes(Span{Start: key}) }

func (h *Hold) excludes(s Span) bool {
	if len(h.Blind) == 0 || s.End != "" {
		return h.Exclusive
	}
	_, blind := slices.BinarySearch(h.Blind, s.Start)
	return h.Exclusive && !blind
}

// Released reports whether Release or Reset has ended the hold.
func (h *Hold) Released() bool { return h.done }

// Waiting reports whether the hold has been entered, but neither granted nor ended.
func (h *Hold) Waiting() bool { return h.blockers > 0 && !h.done }

// EveryRead is the Timestamp of a hold that blocks all reads.
const EveryRead = hlc.Timestamp(1)

// each visits the keys and spans of a hold: first those that it writes, then those that it reads.
func (h *Hold) each(visit func(s Span, read bool)) {
	if h.End != "" {
		visit(Span{h.Start, h.End}, false)
	}
	for _, k := range h.Keys {
		visit(Span{Start: k}, false)
	}
	for _, s := range h.Reads {
		visit(s, true)
	}
}

// conflicts visits the holds that conflict with one of h's keys or spans.
func (l *Latches) conflicts(h *Hold, s Span, read bool, visit func(*Hold)) {
	l.conflictsIn(anyArrival(), h, s, read, visit)
}

func (l *Latches) conflictsIn(a arrivals, h *Hold, s Span, read bool, visit func(*Hold)) {
	all := read || h.excludes(s)
	l.writes.overIn(a, s, func(o *Hold) {
		if all || o.excludes(s) || h.clashes(o) {
			visit(o)
		}
	})
	if !read {
		l.reads.overIn(a, s, visit)
	}
}

// queueBehind makes h wait for the conflicting holds on one of its keys or spans that arrived
// before a position, except for those that a barrier among them waits for.
func (l *Latches) queueBehind(h *Hold, s Span, read bool, before uint64) {
	from := uint64(0)
	if s.End == "" && h.skips() {
		from = l.writes.lastBarrier(s.Start, before)
	}
	l.conflictsIn(arrivals{from, before}, h, s, read, h.waitFor)
}

// skips reports whether the hold relies on barriers. A Background hold does not, so that
// AbortBackground finds it among a lock's waiters.
func (h *Hold) skips() bool { return h.queued && !h.Background }

// isBarrier reports whether the hold is granted only after all earlier holds on one of its keys.
func (h *Hold) isBarrier(key string) bool { return h.queued && h.Excludes(key) }

// requeueFollowers handles a barrier that has ended without being granted: on each of its keys, the
// holds up to the next barrier must wait for those that they have skipped. They have not waited for
// any of those on that key, so there are never more waits than without barriers.
func (l *Latches) requeueFollowers(ended *Hold) {
	for _, key := range ended.Keys {
		if !ended.isBarrier(key) {
			continue
		}
		followers := arrivals{ended.arrival + 1, l.writes.afterNextBarrier(key, ended.arrival)}
		for i, x := range [...]*index{&l.writes, &l.reads} {
			for _, h := range followers.of(x.holdsOf(key)) {
				if h.skips() {
					l.queueBehind(h, Span{Start: key}, i == 1, ended.arrival)
				}
			}
		}
	}
}

// waitFor makes w wait until o is released.
func (w *wait) waitFor(o *Hold) {
	o.waiters = append(o.waiters, w)
	w.blockers++
}

// enter makes h visible to later requests, and grants it unless it has to wait.
func (l *Latches) enter(h *Hold, op Waiter) {
	l.arrivals++
	h.op, h.hold, h.arrival = op, h, l.arrivals
	if h.SharesAny() {
		l.sharing++
	}
	first := h.inline[:0:1] // capacity 1, so a second append reallocates
	h.each(func(s Span, read bool) {
		if read {
			l.reads.add(s, h, first)
		} else {
			l.writes.add(s, h, first)
		}
		first = nil
	})
	grantOrWait(h, op)
}

// Acquire registers h and calls op.Granted once no conflicting hold remains, possibly before
// returning.
func (l *Latches) Acquire(h *Hold, op Waiter) {
	h.queued = true
	h.each(func(s Span, read bool) {
		l.queueBehind(h, s, read, math.MaxUint64)
		h.noteQueued()
	})
	l.enter(h, op)
}

// Lock is like Acquire, for a request that others may be waiting on: a lock request, or one that
// may use a reservation. If the request would wait for another transaction, or for a request that
// is itself waiting, Lock does nothing and returns the index of the first such key or span, with
// Reads counted after Keys. Otherwise it returns -1.
//
// Where the request has a reservation, it goes ahead of the waiting requests instead, since they
// may be waiting for that reservation. It thus waits only for granted requests that are certain to
// end, which rules out a deadlock. On its other keys, it goes ahead of those that arrived after the
// reservation, because a transaction may use other keys than in its last attempt.
func (l *Latches) Lock(h *Hold, op Waiter) (taken int) {
	position := uint64(math.MaxUint64)
	h.each(func(s Span, _ bool) {
		for _, o := range l.reservations(h, s) {
			position = min(position, o.arrival)
		}
	})
	overtakes := func(o *Hold, reserved bool) bool {
		return (reserved || o.arrival > position) && h.overtakes(o)
	}
	taken, i := -1, 0
	h.each(func(s Span, read bool) {
		reserved := len(l.reservations(h, s)) > 0
		l.conflicts(h, s, read, func(o *Hold) {
			if h.reservedBy(o) || overtakes(o, reserved) {
				return
			}
			o.contended = true
			if taken < 0 && o.mayLast() {
				taken = i
			}
		})
		i++
	})
	if taken >= 0 && !canary.On(canary.TxnWaitsForLocks) {
		return taken
	}
	h.urgent = true
	h.each(func(s Span, read bool) {
		own := l.reservations(h, s)
		for _, o := range own {
			h.behind = append(h.behind, o)
			o.users++
		}
		l.conflicts(h, s, read, func(o *Hold) {
			switch {
			case h.reservedBy(o):
			case overtakes(o, len(own) > 0):
				o.waitFor(h)
			case invariant.Enabled && o.Owner != nil && !o.ending:
				invariant.Failf("a request that others may wait for waits for a lock of %v", o.Owner)
			default:
				h.waitFor(o)
			}
		})
		h.noteQueued()
	})
	l.enter(h, op)
	return -1
}

// reservedBy reports whether o is a granted reservation with h's ticket.
func (h *Hold) reservedBy(o *Hold) bool {
	return o.Reserves && o.Ticket == h.Ticket && o.blockers == 0
}

// overtakes reports whether h, which has a reservation, may go ahead of o. A request that was
// admitted by Lock must never come to wait for a lock.
func (h *Hold) overtakes(o *Hold) bool { return o.blockers > 0 && (h.Owner == nil || !o.urgent) }

// reservations returns h's granted reservations that overlap s.
func (l *Latches) reservations(h *Hold, s Span) (own []*Hold) {
	if h.Ticket == 0 {
		return nil
	}
	visit := func(o *Hold) {
		if h.reservedBy(o) {
			own = append(own, o)
		}
	}
	l.writes.over(s, visit)
	l.reads.over(s, visit)
	return own
}

// AcquireRecord is like Acquire, for a change stored alongside its keys, such as a transaction
// record. It conflicts only with span holds other than reservations. It goes ahead of span holds
// that are still waiting, since they may be waiting for the same transaction.
func (l *Latches) AcquireRecord(h *Hold, op Waiter) {
	h.Commutes = true
	for _, k := range h.Keys {
		for _, s := range l.writes.spans {
			switch o := s.hold; {
			case k < s.Start || s.End <= k || o.Reserves:
			case o.blockers > 0:
				o.waitFor(h)
			default:
				h.waitFor(o)
			}
		}
	}
	l.enter(h, op)
}

// AwaitWrites makes a request wait for all evaluated writes in [start, end), or to the key start if
// end is empty. It returns free == false, without waiting, if the span has a CrossRange hold or a
// lock of a transaction other than owner.
func (l *Latches) AwaitWrites(start, end string, owner any, op Waiter) (free, waits bool) {
	if l.writes.empty() {
		return true, false
	}
	w, free := &wait{op: op}, true
	l.writes.over(Span{start, end}, func(o *Hold) {
		if o.Owner != nil && o.Owner != owner || o.CrossRange {
			free, o.contended = false, true
		}
	})
	if !free {
		return false, false
	}
	l.writes.over(Span{start, end}, func(o *Hold) {
		if o.Timestamp != 0 && o.Owner == nil {
			w.waitFor(o)
		}
	})
	return true, w.begins()
}

// Contended reports whether a request is waiting for the hold or was refused because of it.
func (h *Hold) Contended() bool { return h.contended || len(h.waiters) > 0 }

// AbortWaiters aborts the requests that wait for h. Requests queued behind them continue in the
// next Resume.
func (l *Latches) AbortWaiters(h *Hold) {
	l.abort(h, func(o *Hold) bool { return o == nil || !o.noTimeout })
}

// AbortBackground is like AbortWaiters, for Background holds only.
func (l *Latches) AbortBackground(h *Hold) {
	l.abort(h, func(o *Hold) bool { return o != nil && o.Background })
}

// abort aborts the waiters of h whose own hold matches. That hold is nil for a read.
func (l *Latches) abort(h *Hold, match func(*Hold) bool) {
	// The requests behind an aborted barrier become waiters of h, so repeat until none is aborted.
	for again := true; again; {
		waiters := h.waiters
		h.waiters, again = nil, false
		for _, w := range waiters {
			op := w.op
			if op == nil {
				continue
			}
			if !match(w.hold) {
				h.waiters = append(h.waiters, w)
				continue
			}
			w.op, again = nil, true
			if w.hold != nil {
				l.Release(w.hold)
			}
			op.Aborted()
		}
	}
}

// Await makes a read of [start, end), or of the key start if end is empty, wait for the evaluated
// writes at or below ts. If there are none, it returns false and never calls op.
func (l *Latches) Await(start, end string, ts hlc.Timestamp, op Waiter) bool {
	if l.Free() {
		return false
	}
	w := &wait{op: op}
	block := func(o *Hold) {
		if o.Timestamp != 0 && o.Timestamp <= ts {
			w.waitFor(o)
		}
	}
	l.writes.over(Span{start, end}, block)
	return w.begins()
}

// AwaitLocks is like Await but waits only for transaction locks.
func (l *Latches) AwaitLocks(start, end string, ts hlc.Timestamp, op Waiter) bool {
	w := &wait{op: op}
	l.writes.over(Span{start, end}, func(o *Hold) {
		if o.Owner != nil && o.Timestamp <= ts && o.Timestamp != 0 {
			w.waitFor(o)
		}
	})
	return w.begins()
}

// Below returns the highest timestamp, at most ts, at which a read of key misses no write in
// flight. ok is false if a span hold, a lock or a structural change rules that out.
func (l *Latches) Below(key string, ts hlc.Timestamp) (below hlc.Timestamp, ok bool) {
	ok = true
	l.writes.over(Span{Start: key}, func(o *Hold) {
		switch {
		case o.Timestamp == 0 || o.Timestamp > ts:
		case o.End != "" || o.Timestamp == EveryRead || o.Owner != nil:
			ok = false // for example, a lock whose transaction may already have committed
		default:
			ts = o.Timestamp - 1
		}
	})
	return ts, ok
}

// Release ends a hold, unless it has already ended. Unblocked requests run in the next Resume. A
// reservation lasts until the requests that use it have ended, because its waiters wait only for
// the reservation and would otherwise start while those writes are in flight.
func (l *Latches) Release(h *Hold) {
	if h.done || h.users > 0 {
		return
	}
	h.done = true
	if h.SharesAny() && h.arrival != 0 {
		l.sharing--
	}
	for _, o := range h.behind {
		if o.users--; o.users == 0 {
			l.Release(o)
		}
	}
	h.behind = nil
	if p := h.pause; p != nil && p.End == "" {
		l.pauses.removeKey(p.Start, h)
	} else if p != nil {
		l.pauses.removeSpans(h)
	}
	readSpans := false
	h.each(func(s Span, read bool) {
		switch {
		case read && s.End != "":
			readSpans = true
		case read:
			l.reads.removeKey(s.Start, h)
		case s.End != "":
			l.writes.removeSpans(h)
		default:
			l.writes.removeKey(s.Start, h)
		}
	})
	if readSpans {
		l.reads.removeSpans(h)
	}
	if h.blockers > 0 {
		l.requeueFollowers(h)
	}
	for _, w := range h.waiters {
		if w.blockers--; w.blockers == 0 && w.op != nil {
			l.runnable = append(l.runnable, w.op)
		}
	}
	h.waiters = nil
}

// Resume runs the unblocked requests in order, including any that they unblock in turn.
func (l *Latches) Resume() {
	if l.resuming {
		return
	}
	l.resuming = true
	for len(l.runnable) > 0 {
		op := l.runnable[0]
		l.runnable = l.runnable[1:]
		observe(op, false)
		op.Granted()
	}
	l.runnable = nil
	l.resuming = false
}

// Resuming reports whether Resume is running further up the stack.
func (l *Latches) Resuming() bool { return l.resuming }

// Reset drops every hold because leadership is lost, and aborts all waiting requests.
func (l *Latches) Reset() {
	dropped := l.pauses.all(l.reads.all(l.writes.all(nil)))
	waiting := l.runnable
	*l = Latches{resuming: l.resuming, arrivals: l.arrivals}
	for _, h := range dropped {
		h.done = true
		for _, w := range h.waiters {
			if w.blockers > 0 && w.op != nil {
				w.blockers = 0
				waiting = append(waiting, w.op)
			}
		}
		h.waiters = nil
	}
	for _, op := range waiting {
		op.Aborted()
	}
}

// Free reports whether there are no holds.
func (l *Latches) Free() bool { return l.writes.empty() && l.reads.empty() }

// Idle reports whether there are no holds and no runnable requests.
func (l *Latches) Idle() bool { return l.Free() && len(l.runnable) == 0 }

// Shrink frees the memory that idle latches do not need.
func (l *Latches) Shrink() {
	if l.Idle() {
		l.writes, l.reads, l.drains = index{}, index{}, nil
	}
	if !l.Paused() {
		l.pauses = index{}
	}
}
