package latch

import (
	"math"
	"slices"
	"sort"

	"github.com/tidwall/btree"
)

// Span is the keys in [Start, End), or the key Start if End is empty.
type Span struct{ Start, End string }

// index finds the holds that cover a key or overlap a span.
type index struct {
	points *btree.Map[string, []*Hold] // each key's holds, in arrival order; nil in an idle range
	spans  []heldSpan                  // one for each request in progress that has a span
}

type heldSpan struct {
	Span
	hold *Hold
}

// add enters one of h's keys or spans. first may back the list of a key without other holds.
func (x *index) add(s Span, h *Hold, first []*Hold) {
	if s.End != "" {
		x.spans = append(x.spans, heldSpan{s, h})
		return
	}
	if x.points == nil {
		x.points = new(btree.Map[string, []*Hold])
	}
	if held, found := x.points.Set(s.Start, append(first, h)); found {
		x.points.Set(s.Start, append(held, h))
	}
}

// removeKey removes h from the holds of a key.
func (x *index) removeKey(k string, h *Hold) {
	held, _ := x.points.Get(k)
	if held = without(held, h); len(held) == 0 {
		x.points.Delete(k)
	} else {
		x.points.Set(k, held)
	}
}

// removeSpans removes all of h's spans.
func (x *index) removeSpans(h *Hold) {
	x.spans = slices.DeleteFunc(x.spans, func(s heldSpan) bool { return s.hold == h })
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

// arrivals is the half-open interval [from, before) of Hold.arrival.
type arrivals struct{ from, before uint64 }

func anyArrival() arrivals { return arrivals{0, math.MaxUint64} }

// of returns the part of a key's holds that lies in the interval.
func (a arrivals) of(held []*Hold) []*Hold {
	if a == anyArrival() {
		return held
	}
	position := func(arrival uint64) int {
		return sort.Search(len(held), func(i int) bool { return held[i].arrival >= arrival })
	}
	return held[position(a.from):position(a.before)]
}

// holdsOf returns the holds that list a key, without the spans that cover it.
func (x *index) holdsOf(key string) (held []*Hold) {
	if x.points != nil {
		held, _ = x.points.Get(key)
	}
	return held
}

// lastBarrier returns the arrival of the key's last barrier before a position, or 0.
func (x *index) lastBarrier(key string, before uint64) uint64 {
	for _, o := range slices.Backward(arrivals{0, before}.of(x.holdsOf(key))) {
		if o.isBarrier(key) {
			return o.arrival
		}
	}
	return 0
}

// afterNextBarrier returns the position that follows the key's first barrier after a position.
func (x *index) afterNextBarrier(key string, after uint64) uint64 {
	for _, o := range (arrivals{after + 1, math.MaxUint64}).of(x.holdsOf(key)) {
		if o.isBarrier(key) {
			return o.arrival + 1
		}
	}
	return math.MaxUint64
}

// over visits the holds that overlap s, once for each of their keys and spans that does.
func (x *index) over(s Span, visit func(*Hold)) { x.overIn(anyArrival(), s, visit) }

// overIn is like over, for the holds that arrived in an interval.
func (x *index) overIn(a arrivals, s Span, visit func(*Hold)) {
	switch {
	case x.points == nil:
	case s.End == "":
		for _, o := range a.of(x.holdsOf(s.Start)) {
			visit(o)
		}
	default:
		x.points.Ascend(s.Start, func(k string, held []*Hold) bool {
			if k >= s.End {
				return false
			}
			for _, o := range a.of(held) {
				visit(o)
			}
			return true
		})
	}
	for _, o := range x.spans {
		if s.Start < o.End && (o.Start <= s.Start || o.Start < s.End) &&
			a.from <= o.hold.arrival && o.hold.arrival < a.before {
			visit(o.hold)
		}
	}
}

// all appends every hold to list, some of them repeatedly.
func (x *index) all(list []*Hold) []*Hold {
	if x.points != nil {
		x.points.Scan(func(_ string, held []*Hold) bool {
			list = append(list, held...)
			return true
		})
	}
	for _, s := range x.spans {
		list = append(list, s.hold)
	}
	return list
}

func (x *index) empty() bool {
	return (x.points == nil || x.points.Len() == 0) && len(x.spans) == 0
}
