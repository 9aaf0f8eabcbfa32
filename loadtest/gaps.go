package loadtest

import (
	"bytes"
	"cmp"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// gap tracks the longest period without a success. It is safe for concurrent use. Times are
// relative to the start of the run.
type gap struct {
	last      atomic.Int64 // end of the latest success
	count     atomic.Int64
	threshold atomic.Int64 // copy of mu.longest, so that shorter gaps can skip the lock
	mu        struct {
		sync.Mutex
		longest, at time.Duration // at is the start of the longest gap
	}
}

// success records a success that ended at t. Successes may be recorded out of order if a client is
// delayed; a late one is ignored, so a gap can be overestimated but never underestimated.
func (g *gap) success(t time.Duration) {
	g.count.Add(1)
	g.close(t)
}

// close ends the current gap at time t and starts a new one.
func (g *gap) close(t time.Duration) {
	for {
		last := g.last.Load()
		if int64(t) <= last {
			return
		}
		if g.last.CompareAndSwap(last, int64(t)) {
			g.record(time.Duration(last), t)
			return
		}
	}
}

func (g *gap) record(from, to time.Duration) {
	if int64(to-from) <= g.threshold.Load() {
		return
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if to-from > g.mu.longest {
		g.mu.longest, g.mu.at = to-from, from
		g.threshold.Store(int64(to - from))
	}
}

// gaps tracks the availability of a run.
type gaps struct {
	begin      time.Duration
	overall    gap
	operations [operationCount]gap
	ranges     []Range // in key order
	byRange    []gap
}

// newGaps returns a tracker that measures gaps starting at begin. The ranges need not cover the
// keyspace.
func newGaps(begin time.Duration, ranges []Range) *gaps {
	g := &gaps{begin: begin, ranges: slices.Clone(ranges), byRange: make([]gap, len(ranges))}
	slices.SortFunc(g.ranges, func(a, b Range) int { return bytes.Compare(a.Start, b.Start) })
	g.overall.last.Store(int64(begin))
	for i := range g.operations {
		g.operations[i].last.Store(int64(begin))
	}
	for i := range g.byRange {
		g.byRange[i].last.Store(int64(begin))
	}
	return g
}

func (g *gaps) success(o Operation, key []byte, t time.Duration) {
	if t < g.begin {
		return
	}
	g.overall.success(t)
	g.operations[o].success(t)
	if i, ok := g.locate(key); ok {
		g.byRange[i].success(t)
	}
}

// locate returns the index of the range that contains key.
func (g *gaps) locate(key []byte) (int, bool) {
	i := sort.Search(len(g.ranges), func(i int) bool {
		return bytes.Compare(g.ranges[i].Start, key) > 0
	}) - 1
	if i < 0 || (len(g.ranges[i].End) > 0 && bytes.Compare(key, g.ranges[i].End) >= 0) {
		return 0, false
	}
	return i, true
}

// spansRanges reports whether the keys are in more than one range.
func (g *gaps) spansRanges(keys [][]byte) bool {
	first, _ := g.locate(keys[0])
	for _, k := range keys[1:] {
		if i, _ := g.locate(k); i != first {
			return true
		}
	}
	return false
}

// Gap is the longest period without a success.
type Gap struct {
	Millis    float64 `json:"longest_gap_ms"`
	AtSecond  float64 `json:"at_s"` // start, relative to the start of the measurement
	Successes int64   `json:"successes"`
	// MeanMillis is the mean interval between successes.
	MeanMillis float64 `json:"mean_distance_ms"`
}

// RangeGap is the longest gap of one range or bucket.
type RangeGap struct {
	Gap
	Range ids.RangeID `json:"range"` // 0 for a bucket
	Start string      `json:"start"` // quoted
	// Changed reports whether the range was split, merged or removed during the run.
	Changed bool `json:"changed,omitempty"`
}

// result closes any gap still open at the end of the run, and returns the longest.
func (g *gaps) result(w *gap, end time.Duration) Gap {
	w.close(end)
	w.mu.Lock()
	defer w.mu.Unlock()
	r := Gap{Millis: millis(w.mu.longest), Successes: w.count.Load()}
	if w.mu.longest > 0 {
		r.AtSecond = (w.mu.at - g.begin).Seconds()
	}
	r.MeanMillis = millis(end-g.begin) / float64(r.Successes+1)
	return r
}

// rangeResults returns every range's gap, longest first. atEnd lists the ranges at the end of the
// run, or is nil if they are unknown.
func (g *gaps) rangeResults(end time.Duration, atEnd []Range) []RangeGap {
	all := make([]RangeGap, len(g.ranges))
	for i, r := range g.ranges {
		all[i] = RangeGap{
			Gap: g.result(&g.byRange[i], end), Range: r.ID, Start: quoted(r.Start),
			Changed: atEnd != nil,
		}
	}
	for _, now := range atEnd {
		if i, ok := g.locate(now.Start); ok {
			if r := g.ranges[i]; r.ID == now.ID && bytes.Equal(r.Start, now.Start) &&
				bytes.Equal(r.End, now.End) {
				all[i].Changed = false
			}
		}
	}
	slices.SortStableFunc(all, func(a, b RangeGap) int { return cmp.Compare(b.Millis, a.Millis) })
	return all
}

func millis(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }
