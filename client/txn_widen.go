package client

import (
	"bytes"
	"slices"
	"unicode"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// widenBy is the number of trailing letters or digits that widen drops from a common prefix, so
// that the span also covers the next values of a counter.
const widenBy = 2

// widen returns the sorted spans to verify after a transaction has read keys outside the verified
// spans. The transaction probably derives those keys from a value that keeps changing, so its next
// keys will resemble the earlier ones. For each such key, widen therefore adds a span for its
// common prefix with the nearest key that was verified and not read again. This is only a
// heuristic: the commit validates any read outside the verified spans.
func widen(verified, read []kv.Check) []kv.Check {
	gone, all := outside(read, verified), core.Commit{Reads: slices.Clone(read)}
	for _, c := range outside(verified, read) {
		n := 0
		for _, g := range gone {
			n = max(n, commonPrefix(c.Key, g.Key))
		}
		if span, ok := prefixSpan(c.Key, n); ok {
			all.Reads = append(all.Reads, span)
		}
		for _, v := range verified {
			if span, ok := nextRows(v, c); ok {
				all.Reads = append(all.Reads, span)
			}
		}
	}
	return all.Footprint()
}

// nextRows predicts where a scan will stop next, if it has read further than the verified span from
// the same start. That happens to the first page of a queue whose head is being deleted.
func nextRows(verified, read kv.Check) (_ kv.Check, ok bool) {
	switch {
	case len(verified.End) == 0 || len(read.End) == 0:
	case bytes.Equal(verified.Key, read.Key):
		span, ok := prefixSpan(read.End, commonPrefix(verified.End, read.End))
		return kv.Check{Key: read.Key, End: span.End}, ok
	case bytes.Equal(verified.End, read.End): // a reverse scan
		span, ok := prefixSpan(read.Key, commonPrefix(verified.Key, read.Key))
		return kv.Check{Key: span.Key, End: read.End}, ok
	}
	return kv.Check{}, false
}

// prefixSpan returns the span of a key's first n bytes, less those that widenBy drops.
func prefixSpan(key []byte, n int) (_ kv.Check, ok bool) {
	for range widenBy {
		if n > 2 && unicode.In(rune(key[n-1]), unicode.Letter, unicode.Digit) {
			n--
		}
	}
	end := PrefixEnd(key[:n])
	return kv.Check{Key: key[:n], End: end}, len(end) > 1 // one byte is the prefix of all user keys
}

func commonPrefix(a, b []byte) (n int) {
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}

// outside returns the checks that spans do not cover.
func outside(spans, checks []kv.Check) []kv.Check {
	return slices.DeleteFunc(slices.Clone(checks), func(c kv.Check) bool {
		return core.Covers(spans, []kv.Check{c})
	})
}

// coarsen returns spans that cover the sorted checks, and fit into a plumbing.Retry. It joins the
// most similar neighbours first, which most likely share a range and a permission.
func coarsen(checks []kv.Check) []kv.Check {
	const longest = plumbing.MaxRetryBytes / 8
	all := core.Commit{Reads: slices.Clone(checks)}
	for i, c := range checks {
		if end := core.EndOf(c); len(end) > longest {
			all.Reads[i].End = PrefixEnd(end[:longest-1])
		}
		all.Reads[i].Key = c.Key[:min(len(c.Key), longest)]
	}
	for spans := all.Footprint(); ; {
		size, best, shared := 0, 0, -1
		for i, c := range spans {
			size += len(c.Key) + len(c.End)
			if i == 0 {
				continue
			}
			if n := commonPrefix(spans[i-1].Key, c.Key); n > shared {
				best, shared = i, n
			}
		}
		if size <= plumbing.MaxRetryBytes {
			return spans
		}
		spans[best-1].End = core.EndOf(spans[best])
		spans = slices.Delete(spans, best, best+1)
	}
}
