// Package latch orders conflicting requests of a range. It does not depend on package ranges.
package latch

import (
	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Latches orders a range's conflicting requests. It must be used only on the range's Raft worker.
//
// A write acquires a hold on arrival and keeps it until it is applied or fails. Blind writes
// (unconditional puts and deletes) do not conflict with each other and are pipelined in evaluation
// order. Requests that must see the newest value (conditional writes, range deletion pages, splits,
// collecting tombstones) acquire an exclusive hold, which conflicts with all others. A request
// waits only for conflicting holds that arrived before it, so there is no starvation or deadlock.
//
// A transaction lock is a hold that outlives its request. To avoid deadlock across ranges, a
// transaction that has locks must not wait for a request that may itself be waiting for those
// locks. A lock request therefore waits only for holds that are certain to end, and is refused
// otherwise (Lock). AbortWaiters bounds the wait for a lock.
//
// A read acquires no hold. Once leadership is confirmed, it either waits for the writes evaluated
// at or below its timestamp, or moves its timestamp below them. A write that has not been evaluated
// yet will get a higher timestamp.
type Latches struct {
	points   *points // nil in an idle range
	spans    []*Hold // usually few: range deletions, splits, garbage collection
	runnable []Waiter
	resuming bool
}

// points maps each key to its holds, in arrival order.
type points = btree.Map[string, []*Hold]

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

// Hold is a set of keys, or one span, that a request has latched.
type Hold struct {
	wait
	Keys       []string
	Start, End string // a span, if End is not empty
	Exclusive  bool
	// Timestamp is the timestamp of the evaluated write, 0 until the write is evaluated.
	// Structural entries use EveryRead.
	Timestamp hlc.Timestamp
	// Owner, if not nil, is the transaction that holds these keys as locks. The hold lasts until
	// the transaction ends.
	Owner any
	// Ticket, if not 0, identifies the request's reservation. The request bypasses the requests
	// that are waiting for the reservation with the same ticket. The reservation is released when
	// the request ends.
	Ticket   uint64
	Reserves bool // the hold is a reservation
	// CrossRange marks a hold that lasts until holds in another range have ended. Those may belong
	// to a transaction that also needs keys here, so a transaction with locks never waits for this
	// hold.
	CrossRange bool
	behind     []*Hold // reservations that the request uses
	users      int     // for a reservation, the unfinished requests that use it
	contended  bool    // a request was refused because of this hold
	waiters    []*wait
	done       bool
	inline     [1]*Hold // avoids an allocation for a key with no other hold
}

// Released reports whether Release or Reset has ended the hold.
func (h *Hold) Released() bool { return h.done }

// EveryRead is the Timestamp of a hold that blocks all reads.
const EveryRead = hlc.Timestamp(1)

// Acquire registers h and calls op.Granted once no conflicting hold remains, possibly before
// returning.
func (l *Latches) Acquire(h *Hold, op Waiter) {
	h.op, h.hold = op, h
	passes := false
	block := func(o *Hold) {
		if (!passes || h.sharesReservation(o)) && (o.Exclusive || h.Exclusive) {
			o.waiters = append(o.waiters, &h.wait)
			h.blockers++
		}
	}
	if h.End != "" {
		l.overSpan(h.Start, h.End, block)
		l.spans = append(l.spans, h)
	} else {
		if l.points == nil {
			l.points = new(points)
		}
		for i, k := range h.Keys {
			passes = l.reserved(k, h)
			held := l.overKey(k, block)
			if i == 0 && len(held) == 0 {
				h.inline[0] = h
				held = h.inline[:0:1] // capacity 1, so a second append reallocates
			}
			l.points.Set(k, append(held, h))
		}
	}
	grantOrWait(h, op)
}

// AcquireReserved is like Acquire, for a span request that has a reservation. The request goes
// ahead of the waiters, since they may be waiting for that reservation. It does nothing and returns
// false if there is no reservation, or if the request would wait for another transaction, which
// could deadlock.
func (l *Latches) AcquireReserved(h *Hold, op Waiter) bool {
	reserved, free := false, true
	l.overSpan(h.Start, h.End, func(o *Hold) {
		mine := h.reservedBy(o)
		reserved = reserved || mine
		free = free && (mine || o.blockers > 0 || !o.Reserves && o.Owner == nil)
	})
	if !reserved || !free {
		return false
	}
	h.op, h.hold = op, h
	l.overSpan(h.Start, h.End, func(o *Hold) {
		switch {
		case !o.Exclusive && !h.Exclusive:
		case h.reservedBy(o):
			h.behind = append(h.behind, o)
			o.users++
		case o.blockers > 0:
			h.waiters = append(h.waiters, &o.wait)
			o.blockers++
		default:
			o.waiters = append(o.waiters, &h.wait)
			h.blockers++
		}
	})
	l.spans = append(l.spans, h)
	grantOrWait(h, op)
	return true
}

// reservedBy reports whether o is a granted reservation with h's ticket.
func (h *Hold) reservedBy(o *Hold) bool {
	return h.Ticket != 0 && o.Reserves && o.Ticket == h.Ticket && o.blockers == 0
}

// sharesReservation reports whether o is an earlier request that uses a reservation with h's
// ticket. h may bypass the reservation's waiters, but not o, which may be writing the same key.
func (h *Hold) sharesReservation(o *Hold) bool {
	return o.Ticket == h.Ticket && !o.Reserves && len(o.behind) > 0
}

// Lock is like Acquire, for a request that others may be waiting on: a lock request, or one that
// may use a reservation. If the request would wait for another transaction, or for a request that
// is itself waiting, Lock does nothing and returns the index of the first conflicting key.
// Otherwise it returns -1.
func (l *Latches) Lock(h *Hold, op Waiter) (taken int) {
	free, passes := true, false
	visit := func(o *Hold) {
		if passes && !h.sharesReservation(o) {
			return
		}
		o.contended = true
		free = free && o.Owner == nil && !o.Reserves && !o.CrossRange && o.blockers == 0
	}
	for i, k := range h.Keys {
		passes = l.reservation(k, h.Ticket) != nil
		l.overKey(k, visit)
		if !free && !canary.On(canary.TxnWaitsForLocks) {
			return i
		}
	}
	l.Acquire(h, op)
	return -1
}

// reservation returns the granted reservation on k with the given ticket. All other requests for k
// wait behind it.
func (l *Latches) reservation(k string, ticket uint64) *Hold {
	if ticket == 0 {
		return nil
	}
	h := Hold{Ticket: ticket}
	if l.points != nil {
		held, _ := l.points.Get(k)
		for _, o := range held {
			if h.reservedBy(o) {
				return o
			}
		}
	}
	for _, o := range l.spans {
		if o.Start <= k && k < o.End && h.reservedBy(o) {
			return o
		}
	}
	return nil
}

// reserved reports whether h has a reservation on k and may therefore bypass the waiters. If so, it
// registers h as a user of that reservation.
func (l *Latches) reserved(k string, h *Hold) bool {
	o := l.reservation(k, h.Ticket)
	if o == nil || o == h {
		return false
	}
	h.behind = append(h.behind, o)
	o.users++
	return true
}

// AcquireRecord is like Acquire, for a change stored alongside its keys, such as a transaction
// record. It conflicts only with span holds other than reservations. It goes ahead of span holds
// that are still waiting, since they may be waiting for the same transaction.
func (l *Latches) AcquireRecord(h *Hold, op Waiter) {
	h.op, h.hold = op, h
	for _, k := range h.Keys {
		for _, o := range l.spans {
			switch {
			case k < o.Start || o.End <= k || o.Reserves:
			case o.blockers > 0:
				h.waiters = append(h.waiters, &o.wait)
				o.blockers++
			default:
				o.waiters = append(o.waiters, &h.wait)
				h.blockers++
			}
		}
		l.enter(k, h)
	}
	grantOrWait(h, op)
}

// enter adds h to the holds of a key.
func (l *Latches) enter(k string, h *Hold) {
	if l.points == nil {
		l.points = new(points)
	}
	held, _ := l.points.Get(k)
	l.points.Set(k, append(held, h))
}

// AwaitWrites makes a request wait for all evaluated writes in [start, end), or to the key start if
// end is empty. It returns free == false, without waiting, if the span has a CrossRange hold or a
// lock of a transaction other than owner.
func (l *Latches) AwaitWrites(start, end string, owner any, op Waiter) (free, waits bool) {
	w, free := &wait{op: op}, true
	l.over(start, end, func(o *Hold) {
		if o.Owner != nil && o.Owner != owner || o.CrossRange {
			free, o.contended = false, true
		}
	})
	if !free {
		return false, false
	}
	l.over(start, end, func(o *Hold) {
		if o.Timestamp != 0 && o.Owner == nil {
			o.waiters = append(o.waiters, w)
			w.blockers++
		}
	})
	return true, w.begins()
}

func (l *Latches) over(start, end string, visit func(*Hold)) {
	if end == "" {
		l.overKey(start, visit)
	} else {
		l.overSpan(start, end, visit)
	}
}

// Contended reports whether a request is waiting for the hold or was refused because of it.
func (h *Hold) Contended() bool { return h.contended || len(h.waiters) > 0 }

// AbortWaiters aborts all requests that wait for h. Requests queued behind them continue in the
// next Resume.
func (l *Latches) AbortWaiters(h *Hold) {
	waiters := h.waiters
	h.waiters = nil
	for _, w := range waiters {
		op := w.op
		if op == nil {
			continue
		}
		w.op = nil
		if w.hold != nil {
			l.Release(w.hold)
		}
		op.Aborted()
	}
}

// overKey visits all holds that cover k and returns the point holds among them.
func (l *Latches) overKey(k string, visit func(*Hold)) []*Hold {
	var held []*Hold
	if l.points != nil {
		held, _ = l.points.Get(k)
	}
	for _, o := range held {
		visit(o)
	}
	for _, o := range l.spans {
		if o.Start <= k && k < o.End {
			visit(o)
		}
	}
	return held
}

func (l *Latches) overSpan(start, end string, visit func(*Hold)) {
	if l.points != nil {
		l.points.Ascend(start, func(k string, held []*Hold) bool {
			if k >= end {
				return false
			}
			for _, o := range held {
				visit(o)
			}
			return true
		})
	}
	for _, o := range l.spans {
		if o.Start < end && start < o.End {
			visit(o)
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
			o.waiters = append(o.waiters, w)
			w.blockers++
		}
	}
	l.over(start, end, block)
	return w.begins()
}

// AwaitLocks is like Await but waits only for transaction locks.
func (l *Latches) AwaitLocks(start, end string, ts hlc.Timestamp, op Waiter) bool {
	w := &wait{op: op}
	l.over(start, end, func(o *Hold) {
		if o.Owner != nil && o.Timestamp <= ts && o.Timestamp != 0 {
			o.waiters = append(o.waiters, w)
			w.blockers++
		}
	})
	return w.begins()
}

// Below returns the highest timestamp, at most ts, at which a read of key misses no write in
// flight. ok is false if a span hold, a lock or a structural change rules that out.
func (l *Latches) Below(key string, ts hlc.Timestamp) (below hlc.Timestamp, ok bool) {
	ok = true
	l.overKey(key, func(o *Hold) {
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
	for _, o := range h.behind {
		if o.users--; o.users == 0 {
			l.Release(o)
		}
	}
	h.behind = nil
	if h.End != "" {
		l.spans = without(l.spans, h)
	}
	for _, k := range h.Keys {
		held, _ := l.points.Get(k)
		if held = without(held, h); len(held) == 0 {
			l.points.Delete(k)
		} else {
			l.points.Set(k, held)
		}
	}
	for _, w := range h.waiters {
		if w.blockers--; w.blockers == 0 && w.op != nil {
			l.runnable = append(l.runnable, w.op)
		}
	}
	h.waiters = nil
}

func without(held []*Hold, h *Hold) []*Hold {
	for i, o := range held {
		switch {
		case o != h:
		case len(held) == 1:
			return nil // an empty slice would keep h and its request alive
		case i == 0:
			// the common case: writes finish in arrival order, and a hot key has hundreds of holds
			return held[1:]
		default:
			return append(held[:i:i], held[i+1:]...)
		}
	}
	return held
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
	var dropped []*Hold
	if l.points != nil {
		l.points.Scan(func(_ string, held []*Hold) bool {
			dropped = append(dropped, held...)
			return true
		})
	}
	dropped = append(dropped, l.spans...)
	waiting := l.runnable
	*l = Latches{resuming: l.resuming}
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
func (l *Latches) Free() bool {
	return (l.points == nil || l.points.Len() == 0) && len(l.spans) == 0
}

// Idle reports whether there are no holds and no runnable requests.
func (l *Latches) Idle() bool { return l.Free() && len(l.runnable) == 0 }

// Shrink frees the memory that idle latches do not need.
func (l *Latches) Shrink() {
	if l.Idle() {
		l.points = nil
	}
}
