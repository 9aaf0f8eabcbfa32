package latch

import (
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// A Pause is one key or span of a reader's hold (ranges/txn_hold.go). Pauses are not latches: they
// conflict neither with each other nor with reservations. A write meets them only once its latches
// are granted, and then waits for the older ones (AwaitPauses).
type Pause struct {
	Span
	Ticket uint64
	// Stable, if not 0, is a clock reading since which no write or lock has been in flight.
	Stable hlc.Timestamp

	hold Hold
}

// Age returns the age with which the pause was entered.
func (p *Pause) Age() hlc.Timestamp { return p.hold.Age }

// Released reports whether the pause has ended.
func (p *Pause) Released() bool { return p.hold.done }

// EnterPause calls op.Granted once the keys' locks, their writes in flight and their older waiting
// writes have ended, possibly before returning.
func (l *Latches) EnterPause(p *Pause, age hlc.Timestamp, op Waiter) {
	h := &p.hold
	h.op, h.hold, h.pause, h.Age = op, h, p, age
	l.writes.over(p.Span, func(o *Hold) {
		if o.Timestamp != 0 || o.urgent || o.passed || o.Age != 0 && o.Age <= age {
			h.waitFor(o)
		}
	})
	l.pauses.add(p.Span, h, h.inline[:0:1])
	grantOrWait(h, op)
}

// EndPause ends a pause, unless it has ended. Unblocked writes run in the next Resume.
func (l *Latches) EndPause(p *Pause) { l.Release(&p.hold) }

// Paused reports whether there is any pause.
func (l *Latches) Paused() bool { return !l.pauses.empty() }

// PausesOver returns the pauses that overlap s.
func (l *Latches) PausesOver(s Span) (list []*Pause) {
	l.pauses.over(s, func(o *Hold) { list = append(list, o.pause) })
	return list
}

// PausesOf returns the pauses that overlap what h writes, some of them repeatedly.
func (l *Latches) PausesOf(h *Hold) (list []*Pause) {
	h.each(func(s Span, read bool) {
		if !read {
			list = append(list, l.PausesOver(s)...)
		}
	})
	return list
}

// AwaitPauses makes a granted write wait for the pauses that are older than h.Age. Its waiter is
// then granted again. A write that has passed, or that a request of Lock waits for, never waits.
func (l *Latches) AwaitPauses(h *Hold) (waits bool) {
	if h.passed || h.urgent && !canary.On(canary.LockWaitsForHold) || !l.Paused() {
		return false
	}
	for _, w := range h.waiters {
		if w.hold != nil && w.hold.urgent {
			return false
		}
	}
	for _, p := range l.PausesOf(h) {
		if p.hold.Age < h.Age {
			h.waitFor(&p.hold)
		}
	}
	return h.begins()
}

// Pass records that a write waits for no further pause, so that later pauses wait for it.
func (h *Hold) Pass() { h.passed = true }

// InFlight reports whether s has an evaluated write, and whether it has a lock.
func (l *Latches) InFlight(s Span) (write, lock bool) {
	l.writes.over(s, func(o *Hold) {
		if o.Timestamp != 0 {
			write, lock = write || o.Owner == nil, lock || o.Owner != nil
		}
	})
	return write, lock
}
