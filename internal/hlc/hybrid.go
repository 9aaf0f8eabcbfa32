package hlc

import (
	"sync"
	"time"
)

// maxWall is the highest wall time that a Timestamp can hold, in milliseconds (the year 4199).
const maxWall = 1<<(64-LogicalBits) - 1

// When the hybrid clock is ahead of the wall clock, NextBound sets the bound window/aheadDivisor
// above the hybrid clock. That headroom is still longer than the interval between calls to
// NextBound.
const aheadDivisor = 4

// Hybrid is a node's hybrid logical clock. It is safe for concurrent use and does not allocate. Its
// lock is held for a few instructions, and never while reading a physical clock.
//
// An implementation with atomics took 9 ns per Now instead of 13 ns uncontended, but 34 ns instead
// of 17 ns with two goroutines.
type Hybrid struct {
	clock    Clock         // immutable
	maxAhead time.Duration // immutable; how far a remote timestamp may be ahead of Wall

	// Invariant: last <= bound. No timestamp here decreases, except that Stop permanently lowers
	// bound to last.
	mu struct {
		sync.Mutex
		last    Timestamp // highest issued or adopted
		bound   Timestamp // durable; nothing above it is issued or adopted
		wanted  Timestamp // highest remote timestamp rejected only because of the bound
		stopped bool      // see Stop
	}
}

// NewHybrid returns a clock that issues timestamps above start and up to its bound. The bound is
// initially start, so the clock issues nothing until SetBound is called. A node starts at its last
// durable bound, so that its timestamps never decrease.
//
// maxAhead must exceed the window passed to NextBound by the maximum clock offset in the cluster. A
// node that restarts immediately begins one window ahead of its wall clock, and its peers must
// still accept its timestamps.
func NewHybrid(clock Clock, start Timestamp, maxAhead time.Duration) *Hybrid {
	h := &Hybrid{clock: clock, maxAhead: maxAhead}
	h.mu.last, h.mu.bound = start, start
	return h
}

// Now issues a timestamp above all earlier ones. It follows the wall clock, and counts logically
// while the wall clock is stalled, behind, or past the bound. It returns ErrBound once the bound is
// exhausted.
func (h *Hybrid) Now() (Timestamp, error) {
	wall := New(h.wall(), 0)
	h.mu.Lock()
	defer h.mu.Unlock()
	next := max(wall, h.mu.last+1)
	if next > h.mu.bound {
		next = h.mu.last + 1
	}
	if next > h.mu.bound {
		return 0, ErrBound
	}
	h.mu.last = next
	return next, nil
}

// Peek returns the highest timestamp issued or adopted so far. Frames carry it as their stamp.
func (h *Hybrid) Peek() Timestamp {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.mu.last
}

// NowOrLast returns Now, or Peek if no timestamp can be issued. The result is suitable as a write's
// floor, whereas Peek on an idle node may be below the GC threshold.
func (h *Hybrid) NowOrLast() Timestamp {
	if now, err := h.Now(); err == nil {
		return now
	}
	return h.Peek()
}

// Update adopts a remote timestamp, so that later timestamps are above it. It returns
// ErrTooFarAhead if the timestamp is more than maxAhead past the wall clock, and ErrBound if it is
// above the durable bound. In both cases the clock is unchanged. After ErrBound, the next bound
// covers the timestamp.
func (h *Hybrid) Update(remote Timestamp) error {
	if remote <= h.Peek() { // the usual case, which needs no reading of the wall clock
		return nil
	}
	wall := h.wall()
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case remote <= h.mu.last:
		return nil
	case remote.Wall() > wall+h.maxAhead.Milliseconds():
		return ErrTooFarAhead
	case remote > h.mu.bound:
		h.mu.wanted = max(h.mu.wanted, remote)
		return ErrBound
	}
	h.mu.last = remote
	return nil
}

// NextBound returns the next bound to persist, and reports whether it is due, meaning that less
// than half the headroom remains. The bound is one window ahead of the wall clock, and at least
// window/aheadDivisor ahead of this clock. The window must be at least aheadDivisor milliseconds.
//
// Keeping the bound a full window ahead of this clock would let clocks drift ahead without limit,
// because a restarted node begins at its bound and its timestamps advance all other nodes' clocks.
// Repeated crashes within a window, or a rolling crash, would each move the cluster another window
// ahead, until peers rejected frames as too far ahead.
func (h *Hybrid) NextBound(window time.Duration) (Timestamp, bool) {
	wall := h.wall()
	h.mu.Lock()
	defer h.mu.Unlock()
	// A peer's clock may be more than a window ahead and still within maxAhead. If the bound did
	// not cover wanted, that peer's frames would be rejected forever.
	ahead := max(h.mu.last, h.mu.wanted)
	whole, part := window.Milliseconds(), window.Milliseconds()/aheadDivisor
	next := max(New(wall+whole, 0), ahead+New(part, 0))
	return next, h.mu.bound < max(New(wall+whole-whole/2, 0), ahead+New(part-part/2, 0))
}

// SetBound raises the bound, unless the clock is stopped. REQUIRES: the bound is durable.
func (h *Hybrid) SetBound(bound Timestamp) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.mu.stopped {
		h.mu.bound = max(h.mu.bound, bound)
	}
}

// Bound returns the durable upper bound on timestamps. A lease's timestamp ceiling must not exceed
// it, because the clock resumes from the bound after a restart.
func (h *Hybrid) Bound() Timestamp {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.mu.bound
}

// Tolerated returns the highest remote timestamp that is currently within maxAhead of the wall
// clock, regardless of the bound.
func (h *Hybrid) Tolerated() Timestamp {
	return New(min(h.wall()+h.maxAhead.Milliseconds(), maxWall), 1<<LogicalBits-1)
}

// Advance moves the clock forward to ts, so that later timestamps are above it. It is used to move
// past a lease's timestamp ceiling, as this node promised to do when it granted the ceiling. It
// does not enforce maxAhead, because the caller checked Tolerated at that time. If ts exceeds the
// durable bound, the promise was invalid, and Advance returns ErrBound without changing the clock.
func (h *Hybrid) Advance(ts Timestamp) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	if ts > h.mu.bound {
		return ErrBound
	}
	h.mu.last = max(h.mu.last, ts)
	return nil
}

// wall returns the wall clock, clamped to the range of a Timestamp. A clock set before 1970 would
// otherwise wrap around to a huge value, which would then be persisted.
func (h *Hybrid) wall() int64 { return min(max(h.clock.Wall(), 0), maxWall) }
