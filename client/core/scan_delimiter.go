package core

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Scans with a delimiter.
//
// A page has one key of each common prefix (kv.Delimiter), and taking that key moves the scan past
// the prefix. No later range or page can repeat the prefix, whatever the boundaries are, and a
// prefix without a live key is read to its end like any other span.
//
// The rows do not depend on the keys that were passed in this way, so a round is quiet without the
// ranges that it did not request. Its snapshot need not be current for those ranges.

// listingRanges is the first window of a scan with a delimiter, in which a whole range may have
// only a few rows.
const listingRanges = 16

// widenListing gives a scan with a delimiter its first window.
func widenListing(r *kv.Request) {
	if a := &r.Ahead; r.Delimiter != nil && a.KiB == 0 && a.Ranges == 0 && !a.Within {
		*a = a.WithBytes(listingRanges * a.Bytes())
		a.Ranges = listingRanges - 1
	}
}

// listsFewRanges reports whether one round can read all ranges of a scan with a delimiter. If so,
// trying its first range alone is not worthwhile.
func (c *Core) listsFewRanges(op *operation) bool {
	if r := &op.page.req; r.Verb != kv.VerbScan || r.Delimiter == nil || op.fixed != 0 {
		return false
	}
	n := 0
	unknown := c.walk(op, nil, func(*entry, []byte, []byte) bool { n++; return n <= listingRanges })
	return unknown == nil && n > 1 && n <= listingRanges
}

// sendable returns a request without the delimiter, until all nodes accept that.
func (c *Core) sendable(r *kv.Request) *kv.Request {
	if r.Delimiter != nil && c.version < version.Delimiters {
		r = new(*r)
		r.Delimiter = nil
	}
	return r
}

// collapse drops the rows that a node might have omitted, and those that the scan has passed since
// the request was planned. The rows that remain have distinct common prefixes, or none.
func (op *operation) collapse(r *kv.Response) {
	d := op.page.req.Delimiter
	if d == nil {
		return
	}
	var listed []byte
	r.Rows = slices.DeleteFunc(r.Rows, func(row kv.KeyValue) bool {
		if d.Omits(row.Marks) || listed != nil && bytes.HasPrefix(row.Key, listed) ||
			bytes.Compare(row.Key, op.start) < 0 || bytes.Compare(row.Key, op.end) >= 0 {
			return true
		}
		listed = d.CommonPrefix(row.Key)
		return false
	})
}

// passPrefix removes the common prefix of a page's last row from the remaining span.
func (op *operation) passPrefix(rows []kv.KeyValue) {
	if len(rows) == 0 {
		return
	}
	if prefix := op.page.req.Delimiter.CommonPrefix(rows[len(rows)-1].Key); prefix != nil {
		op.advance(kv.Past(prefix, op.page.reverse()))
	}
}

// expectsToPass reports whether a round will probably not need the keys of a range: they have one
// common prefix, and so have all those of the round's last request. The exception is a round that
// begins within the prefix, whose earlier ranges may have been empty.
func (op *operation) expectsToPass(key, end []byte) bool {
	prefix := op.page.req.Delimiter.CommonPrefix(key)
	if prefix == nil || len(op.pending) == 0 {
		return false
	}
	last, past := &op.pending[len(op.pending)-1].req, kv.PrefixEnd(prefix)
	return bytes.HasPrefix(last.Key, prefix) && bytes.Compare(maxKey(end, last.End), past) <= 0 &&
		!op.entered(prefix, past)
}

// entered reports whether the scan has passed the near bound of a span.
func (op *operation) entered(key, end []byte) bool {
	if op.page.reverse() {
		return bytes.Compare(op.end, end) < 0
	}
	return bytes.Compare(op.start, key) > 0
}

// dropPassed abandons the pending requests whose keys the scan has passed. It reports whether the
// next request, if there is one, continues the page. It does not if expectsToPass was wrong.
func (c *Core) dropPassed(op *operation) bool {
	if op.page.req.Delimiter == nil {
		return true
	}
	for len(op.pending) > 0 && op.passed(op.pending[0].want) {
		c.drop(op.pending[0])
		op.pending = op.pending[1:]
	}
	if len(op.pending) == 0 {
		return true
	}
	if l := op.pending[0]; l.reverse() {
		return op.passed(l.req.End)
	}
	return op.passed(op.pending[0].req.Key)
}
