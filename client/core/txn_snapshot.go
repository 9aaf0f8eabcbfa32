package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Read-only transactions.
//
// A read-only transaction is strictly serializable if its snapshot S was the current state at some
// moment between its call and its return. A refresh after the last read proves that, but fails
// whenever a key was written while the function ran. Two other proofs do not depend on the
// function's running time:
//
//   - Within one range: the leader takes S from its clock while the range has no locks. The same
//     clock orders all of the range's writes, so exactly the writes up to that moment are at or
//     below S. The response to the first read certifies this (kv.ExactIn, Core.ExactSpan).
//   - Across ranges: a Commit with Verify refreshes the spans twice before the function uses S.
//     After the first round every leader's clock has passed S, so no version at or below S can be
//     added. The second round finds no lock and nothing above S. The state at S was therefore
//     current between the rounds.
//
// Taking the highest clock of all leaders, as a scan does, is not enough. A leader with a fast
// clock may acknowledge a write above S, and one with a slow clock may then acknowledge a write
// below S. The snapshot would include the later write without the earlier one.

// ExactSpan returns the span in which reads at the snapshot of a get or scan need no validation.
// count is the response's Count.
func (c *Core) ExactSpan(r *kv.Request, count uint32) (span kv.Check, ok bool) {
	l := subrequest{req: *r}
	e := c.cache.find(l.routeKey(), l.reverse())
	if e == nil || count == 0 {
		return span, false
	}
	// The generation of a key's range only increases, so the key and generation together determine
	// the range's bounds.
	if count != kv.ExactIn(ids.Generation(e.generation)) {
		e.suspect = true
		return span, false
	}
	return kv.Check{Key: e.start, End: e.end()}, true
}

// RangesIn returns how many cached ranges overlap a span, counting no further than limit+1. It is
// at least 1.
func (c *Core) RangesIn(span kv.Check, limit int) (n int) {
	c.cache.overlapping(span.Key, span.End, func(e *entry) bool {
		if n++; n == 1 && bytes.Compare(e.start, span.Key) > 0 {
			n++ // an uncached range precedes it
		}
		return n <= limit
	})
	return max(n, 1)
}

// FirstKeys returns the first key of sorted spans in each cached range that they overlap.
func (c *Core) FirstKeys(spans []kv.Check) (keys [][]byte) {
	var last *entry
	for _, s := range spans {
		c.cache.overlapping(s.Key, EndOf(s), func(e *entry) bool {
			if e != last {
				last, keys = e, append(keys, maxKey(e.start, s.Key))
			}
			return true
		})
	}
	return keys
}

// SerialRoundTrips returns how long it takes to reach the leaders of keys one after another. It
// counts only the leaders and round-trip times that are known.
func (c *Core) SerialRoundTrips(keys [][]byte) (sum time.Duration) {
	for _, key := range keys {
		if e := c.cache.find(key, false); e != nil && c.links[e.leader] != nil {
			k := c.links[e.leader]
			sum += max(k.rtt, k.latency)
		}
	}
	return sum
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
