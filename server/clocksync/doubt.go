package clocksync

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// A time of day stands for the moment at which the system clocks showed it. It is in doubt from the
// start of a skew to the end of its correction. Clocks that were set back show some earlier times
// twice, so those are in doubt too. A skew that ends before the cluster time has moved leaves no
// doubt, because the cluster time was right all along.
//
// Votes carry the periods, so that a node knows of those during which it was down or not a member.

// TimeOfDay returns the skew, and the times of day that are in doubt.
func (a *Agreement) TimeOfDay() hlc.TimeOfDay {
	skew, anchor := a.Skew().Milliseconds(), a.anchor.Load()
	t := hlc.TimeOfDay{
		Skew: skew, Corrected: max(anchor.Stepped, anchor.Slowed), Doubts: anchor.Doubts,
	}
	if skew != 0 {
		t.Since = anchor.SkewedSince
	}
	if skew > 0 {
		t.Since = max(0, t.Since-skew-maxSlowed(t.Since, a.clock.Wall()))
	}
	return t
}

// maxSlowed returns the most that slewing can have held the clock back between two of its readings.
func maxSlowed(from, to int64) int64 { return (to - from) / (slewDivisor - 1) }

// trackDoubts notes when a skew began, and adds what the peers know.
func (a *Agreement) trackDoubts(votes []Vote, skewed bool) {
	old := a.anchor.Load()
	next := *old
	next.SkewedSince = 0
	if skewed {
		next.SkewedSince = a.skewStart(votes)
	}
	for _, v := range votes {
		next.Doubts = next.Doubts.Union(v.Doubts)
	}
	if next.SkewedSince != old.SkewedSince || !slices.Equal(next.Doubts, old.Doubts) {
		a.anchor.Store(&next)
		a.unsaved = true
	}
}

// skewStart returns the earliest time since the last step at which a node saw the present skew.
func (a *Agreement) skewStart(votes []Vote) int64 {
	anchor, start := a.anchor.Load(), a.clock.Wall()
	seen := []int64{anchor.SkewedSince}
	// An older jump did not cause the skew, or an earlier poll would have found it.
	if jumped := a.clock.Jumped(); start-jumped < pollInterval.Milliseconds() {
		seen = append(seen, jumped)
	}
	for _, v := range synchronizedVotes(votes) {
		seen = append(seen, v.SkewedSince)
	}
	for _, at := range seen {
		if at > anchor.Stepped {
			start = min(start, at)
		}
	}
	return start
}

// noteSlew keeps the present skew's period in doubt, now that the cluster time has moved.
func (a *Agreement) noteSlew() {
	if a.Skew() == 0 {
		return
	}
	next, now := *a.anchor.Load(), a.clock.Wall()
	from := next.SkewedSince
	if a.Skew() > 0 {
		from = max(0, from-maxSlowed(from, now)-Tolerance.Milliseconds())
		next.Slowed = now
	}
	next.Doubts = next.Doubts.Union(hlc.Periods{from, now})
	a.anchor.Store(&next)
	a.unsaved = true
}
