package core

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Read-only transactions.
//
// A read-only transaction is strictly serializable if what it read at its snapshot S was the
// current state at some moment between its call and its return. A refresh after the last read
// proves that, but fails whenever a key was written while the function ran. There are two proofs
// that do not depend on how long the function runs:
//
//   - Within one range. The leader takes S from its clock at a moment when the range has no locks.
//     The same clock orders all writes of the range, so exactly those up to that moment are at or
//     below S. The response to the first read says so (kv.ExactIn, Core.ExactSpan).
//   - Over any ranges: a Commit with Verify, before the function uses S. It refreshes the spans
//     twice. After the first round every leader's clock has passed S, and no version at or below S
//     can be added. The second round finds nothing above S, and no lock. So the state at S was
//     current between the rounds.
//
// Taking the highest clock of all leaders, as a scan does, is not enough. A leader with a fast
// clock may acknowledge a write above S, and afterwards one with a slow clock another write below
// S. The snapshot would have the later write without the earlier one.

// ExactSpan returns the span in which the snapshot that a get or scan has just fixed needs no
// refresh. count is the Count of its response.
func (c *Core) ExactSpan(r *kv.Request, count uint32) (span kv.Check, ok bool) {
	l := leg{req: *r}
	e := c.cache.find(l.routeKey(), l.reverse())
	if e == nil || count == 0 {
		return span, false
	}
	// The generation only rises for each key, so the key and the generation identify the bounds.
	if count != kv.ExactIn(ids.Generation(e.desc.Generation)) {
		e.suspect = true
		return span, false
	}
	return kv.Check{Key: e.start, End: e.end()}, true
}

// RangesIn returns how many cached ranges overlap a span.
func (c *Core) RangesIn(span kv.Check) int {
	n, first := c.cache.before(span.End), c.cache.before(span.Key)
	if n > first && bytes.Equal(c.cache.entries[n-1].start, span.End) {
		n--
	}
	return n - first + 1
}

// Covers reports whether each of reads lies within one of spans.
func Covers(spans, reads []kv.Check) bool {
	for _, r := range reads {
		within := func(s kv.Check) bool {
			if len(r.End) == 0 && len(s.End) == 0 {
				return bytes.Equal(r.Key, s.Key)
			}
			return bytes.Compare(s.Key, r.Key) <= 0 && bytes.Compare(r.Key, s.End) < 0 &&
				bytes.Compare(r.End, s.End) <= 0
		}
		if !slices.ContainsFunc(spans, within) {
			return false
		}
	}
	return true
}
