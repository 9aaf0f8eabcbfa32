package core

import (
	"container/heap"
	"time"
)

// alarm is a timer that belongs to a subrequest, a link or a callback.
type alarm struct {
	due           time.Duration
	order         uint64      // creation order; breaks ties
	index         int         // heap index, notArmed or inList
	ahead, behind *alarm      // neighbours in the sorted list
	sub           *subrequest // exactly one of sub, link and run is set
	link          *link
	run           func(now time.Duration)
}

// Values of alarm.index for alarms that are not in the heap.
const (
	notArmed = -1
	inList   = -2
)

// before orders by time, then by creation, so that ties are deterministic.
func (a *alarm) before(b *alarm) bool {
	if a.due != b.due {
		return a.due < b.due
	}
	return a.order < b.order
}

// timers holds the armed alarms. Its size is bounded by the work in flight.
//
// Almost all alarms are attempt timeouts, which are armed in deadline order and disarmed soon
// after. An alarm that is due after the last one in the sorted list is appended to it in constant
// time. All others go into the heap.
type timers struct {
	first, last *alarm // the sorted list
	heap        timerHeap
}

// next returns the earliest alarm, or nil.
func (t *timers) next() *alarm {
	if len(t.heap) == 0 || t.first != nil && t.first.before(t.heap[0]) {
		return t.first
	}
	return t.heap[0]
}

// arm schedules or reschedules an alarm.
func (t *timers) arm(a *alarm, due time.Duration) {
	t.disarm(a)
	a.due = due
	if t.last != nil && a.before(t.last) {
		heap.Push(&t.heap, a)
		return
	}
	a.index, a.ahead = inList, t.last
	if t.last == nil {
		t.first = a
	} else {
		t.last.behind = a
	}
	t.last = a
}

func (t *timers) disarm(a *alarm) {
	switch a.index {
	case notArmed:
		return
	case inList:
		if a.ahead == nil {
			t.first = a.behind
		} else {
			a.ahead.behind = a.behind
		}
		if a.behind == nil {
			t.last = a.ahead
		} else {
			a.behind.ahead = a.ahead
		}
		a.index, a.ahead, a.behind = notArmed, nil, nil
	default:
		heap.Remove(&t.heap, a.index)
	}
}

// setTimer arms a subrequest's timer for due or the call's deadline, whichever is earlier. A due
// time of 0 means the deadline.
func (c *Core) setTimer(l *subrequest, due time.Duration) {
	c.traceState(l)
	if d := l.op.call.Deadline; d != 0 && (due == 0 || d < due) {
		due = d
	}
	if due == 0 {
		c.timers.disarm(&l.alarm)
		return
	}
	c.timers.arm(&l.alarm, due)
}

// timerHeap implements heap.Interface.
type timerHeap []*alarm

// Len implements heap.Interface.
func (h timerHeap) Len() int { return len(h) }

// Less implements heap.Interface.
func (h timerHeap) Less(i, j int) bool { return h[i].before(h[j]) }

// Swap implements heap.Interface.
func (h timerHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index, h[j].index = i, j
}

// Push implements heap.Interface.
func (h *timerHeap) Push(x any) {
	a := x.(*alarm)
	a.index = len(*h)
	*h = append(*h, a)
}

// Pop implements heap.Interface.
func (h *timerHeap) Pop() any {
	old := *h
	a := old[len(old)-1]
	old[len(old)-1] = nil
	*h = old[:len(old)-1]
	a.index = notArmed
	return a
}
