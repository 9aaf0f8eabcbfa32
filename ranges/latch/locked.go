package latch

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// Locked reports whether a transaction has locked or reserved key, or waits to.
func (l *Latches) Locked(key string) (locked bool) {
	visit := func(o *Hold) { locked = locked || o.Owner != nil || o.Reserves }
	l.writes.over(Span{Start: key}, visit)
	l.reads.over(Span{Start: key}, visit)
	return locked
}

// LocksOver visits the transaction locks that h would wait for, some of them repeatedly.
func (l *Latches) LocksOver(h *Hold, visit func(lock *Hold)) {
	h.each(func(s Span, read bool) {
		l.conflicts(h, s, read, func(o *Hold) {
			if o.Owner != nil {
				visit(o)
			}
		})
	})
}

// AwaitUnlocked is like Await but ignores transaction locks.
func (l *Latches) AwaitUnlocked(start, end string, ts hlc.Timestamp, op Waiter) bool {
	w := &wait{op: op}
	l.writes.over(Span{start, end}, func(o *Hold) {
		if o.Owner == nil && o.Timestamp <= ts && o.Timestamp != 0 {
			w.waitFor(o)
		}
	})
	return w.begins()
}

// mayLast reports whether the end of a hold may depend on a client or on another range.
func (h *Hold) mayLast() bool {
	return h.Owner != nil && !h.ending || h.Reserves || h.CrossRange || h.blockers > 0
}

// SetEnding records whether the entry that resolves a transaction's locks is in flight. Their end
// then depends only on this range, so Lock waits for them instead of refusing. If the entry fails,
// the locks remain, and the requests that Lock has admitted are aborted.
func (l *Latches) SetEnding(h *Hold, ending bool) {
	if h.ending = ending; !ending {
		l.abort(h, func(o *Hold) bool { return o != nil && o.urgent })
	}
}

// Narrow shortens the span of a hold that is about to be acquired, so that its wait blocks no
// further keys. The span then either has no hold that may last, or lies within one.
func (l *Latches) Narrow(h *Hold) {
	avoid := func(start, end string) {
		switch {
		case start > h.Start:
			h.End = min(h.End, start)
		case end > h.Start:
			h.End = min(h.End, end)
		}
	}
	for _, x := range [...]*index{&l.writes, &l.reads} {
		for _, s := range x.spans {
			if s.hold.mayLast() {
				avoid(s.Start, s.End)
			}
		}
		if x.points == nil {
			continue
		}
		x.points.Ascend(h.Start, func(k string, held []*Hold) bool {
			if slices.ContainsFunc(held, (*Hold).mayLast) {
				avoid(k, k+"\x00")
			}
			return k < h.End
		})
	}
	h.noTimeout = h.End == h.Start+"\x00"
}
