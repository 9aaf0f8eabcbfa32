package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A range deletion works on about as many ranges at once as it has reached nodes, so that a larger
// cluster deletes faster, and no node is busier. The operation's own subrequest walks through the
// span, and leaves the rest of a range with several pages to a subrequest in operation.pending.
//
// That begins only after a key was deleted. Any failure is then reported as an unknown outcome, so
// it does not matter what became of the other pages.

// maxDeletionRanges bounds the ranges that one deletion works on at once.
const maxDeletionRanges = 32

// deletionEnd returns the end of the keys that a subrequest must delete.
func (l *subrequest) deletionEnd() []byte {
	if l == &l.op.page {
		return l.op.end
	}
	return l.want
}

// deletedPage handles a page of a range deletion, and requests the next one.
func (c *Core) deletedPage(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op := l.op
	if op.deleted += uint64(r.Count); op.call.Deleted != nil {
		op.call.Deleted(op.deleted)
	}
	c.drop(l)
	next, _, _ := remains(l, a, r)
	if l == &op.page {
		if bytes.Compare(next, a.end) < 0 && bytes.Compare(a.end, op.end) < 0 && op.deleted > 0 &&
			len(op.pending)+1 < min(len(c.links), maxDeletionRanges) {
			rest := &subrequest{want: a.end}
			c.initSub(rest, op, &op.call.Request)
			op.pending = append(op.pending, rest)
			c.requestPage(now, rest, next, rest.want)
			next = a.end
		}
		op.start = next
	}
	if !op.ended && bytes.Compare(next, l.deletionEnd()) < 0 {
		c.requestPage(now, l, next, l.deletionEnd())
		return
	}
	op.pending = slices.DeleteFunc(op.pending, func(o *subrequest) bool { return o == l })
	if len(op.pending) == 0 && bytes.Compare(op.start, op.end) >= 0 {
		c.end(op, &kv.Response{
			Count: uint32(min(op.deleted, 1<<32-1)), Timestamp: op.fixed, Found: op.deleted > 0,
		})
	}
}
