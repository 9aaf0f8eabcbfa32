package core

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// maxReservedSpans is the maximum number of keys and spans that a node accepts in one reservation.
const maxReservedSpans = 128

// Footprint returns the keys and spans that the transaction reads or writes, sorted and without
// overlaps, for use in a reservation. If there are too many, neighbours are merged into wider
// spans.
func (t *Commit) Footprint() []kv.Check {
	all := slices.Clone(t.Reads)
	for i := range t.Writes {
		if key := t.Writes[i].Key; !kv.IsRequestRecord(key) { // only duplicates contend for those
			all = append(all, kv.Check{Key: key})
		}
	}
	slices.SortFunc(all, func(a, b kv.Check) int { return bytes.Compare(a.Key, b.Key) })
	merged := all[:0]
	for _, c := range all {
		if n := len(merged); n > 0 && bytes.Compare(c.Key, EndOf(merged[n-1])) < 0 {
			if last := &merged[n-1]; bytes.Compare(EndOf(c), EndOf(*last)) > 0 {
				last.End = EndOf(c)
			}
			continue
		}
		merged = append(merged, c)
	}
	if len(merged) <= maxReservedSpans {
		return merged
	}
	spans := make([]kv.Check, 0, maxReservedSpans)
	for i := range maxReservedSpans {
		group := merged[i*len(merged)/maxReservedSpans : (i+1)*len(merged)/maxReservedSpans]
		spans = append(spans, kv.Check{Key: group[0].Key, End: EndOf(group[len(group)-1])})
	}
	return spans
}

// EndOf returns the exclusive end of a key or span.
func EndOf(c kv.Check) []byte {
	if len(c.End) > 0 {
		return c.End
	}
	return append(bytes.Clone(c.Key), 0)
}

// Beyond clips the given keys and spans to the keys at or above from.
func Beyond(all []kv.Check, from []byte) (rest []kv.Check) {
	for _, c := range all {
		if bytes.Compare(EndOf(c), from) <= 0 {
			continue
		}
		if bytes.Compare(c.Key, from) < 0 {
			c.Key = from
		}
		rest = append(rest, c)
	}
	return rest
}
