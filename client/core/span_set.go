package core

import (
	"bytes"
	"slices"
	"sort"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Union returns the given keys and spans sorted, and with those that overlap or adjoin a span
// merged.
func Union(lists ...[]kv.Check) []kv.Check {
	all := slices.Concat(lists...)
	slices.SortFunc(all, func(a, b kv.Check) int { return bytes.Compare(a.Key, b.Key) })
	merged := all[:0]
	for _, c := range all {
		n := len(merged) - 1
		switch {
		case n < 0 || bytes.Compare(c.Key, maxKey(merged[n].Key, merged[n].End)) > 0:
			merged = append(merged, c)
		case len(c.End) > 0 || len(merged[n].End) > 0:
			merged[n].End = maxKey(merged[n].End, EndOf(c))
		}
	}
	return merged
}

// Contains reports whether a key or span lies within the result of a Union.
func Contains(union []kv.Check, c kv.Check) bool {
	i := sort.Search(len(union), func(i int) bool { return bytes.Compare(union[i].Key, c.Key) > 0 })
	return i > 0 && within(union[i-1], c)
}

// Covers reports whether each of reads lies within one of spans, which may be in any order.
func Covers(spans, reads []kv.Check) bool {
	for _, r := range reads {
		if !slices.ContainsFunc(spans, func(s kv.Check) bool { return within(s, r) }) {
			return false
		}
	}
	return true
}

func within(s, r kv.Check) bool {
	if len(r.End) == 0 && len(s.End) == 0 {
		return bytes.Equal(r.Key, s.Key)
	}
	return bytes.Compare(s.Key, r.Key) <= 0 && bytes.Compare(r.Key, s.End) < 0 &&
		bytes.Compare(r.End, s.End) <= 0
}

// WholeRanges extends a key or span to the bounds of its ranges, as far as they are cached.
func (c *Core) WholeRanges(span kv.Check) kv.Check {
	span.End = EndOf(span)
	if e := c.cache.find(span.Key, false); e != nil {
		span.Key = e.start
	}
	if e := c.cache.find(span.End, true); e != nil {
		span.End = e.end()
	}
	return span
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

// distrust handles a node's report that two keys are in different ranges. If one cached range has
// both, it is marked as suspect.
func (c *Core) distrust(a, b []byte) {
	if e := c.cache.find(a, false); e != nil && e.holdsKey(b) {
		e.suspect = true
	}
}
