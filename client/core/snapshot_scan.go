package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// The first page of a scan establishes the snapshot of all pages. Within one range, the leader
// chooses it, and normally certifies it too (kv.ExactIn). Otherwise the scan runs rounds, each of
// which reads the first page and checks the whole span.
//
// A scan with a limit often has an open end, whose writers it must not delay. Its first page
// therefore continues up to the limit, and only that part of the span is checked or held. If the
// rows are too large for one page, the whole span is.

// maxCheckedRanges is the number of ranges above which a scan delays no writer. Some range would
// always have changed, and the holds would expire before the last was granted. Its snapshot has
// every write that was acknowledged before the call (span.go).
const maxCheckedRanges = 1024

// beginScan chooses the snapshot of a scan that needs several ranges.
func (c *Core) beginScan(now time.Duration, op *operation) {
	if !op.needsCurrent() {
		c.collect(now, op)
		return
	}
	s := c.newSnapshot(op)
	if s.req.Limit == 0 {
		s.checked = []kv.Check{{Key: op.start, End: op.end}}
	}
	s.prepare()
}

// needsCurrent reports whether the call must be strictly serializable by itself. A list of sessions
// is not worth holding the transactions that attach keys.
func (op *operation) needsCurrent() bool {
	r := &op.call.Request
	lists := r.Verb == kv.VerbScan && bytes.HasPrefix(r.Key, []byte{kv.SessionPrefix})
	return op.fixed == 0 && !r.Ahead.Validated && !r.Ahead.Unchecked && !op.call.forWatch && !lists
}

// validatesPage starts to validate a first page from one range, unless its leader has certified it.
func (c *Core) validatesPage(op *operation, page *kv.Response) bool {
	r := &op.call.Request
	if page.Exactness() != 0 || !op.needsCurrent() || isOneKey(r.Key, r.End) ||
		canary.On(canary.SnapshotIgnoresLocks) {
		return false
	}
	op.start, op.end = r.Key, r.End // the page has advanced them
	s := c.newSnapshot(op)
	s.at, s.result = page.Timestamp, *page
	s.validate()
	return true
}

func isOneKey(start, end []byte) bool {
	return len(end) == len(start)+1 && end[len(start)] == 0 && bytes.HasPrefix(end, start)
}

// readPage adds the scan's first page to the step.
func (s *snapshot) readPage(r kv.Request) {
	r.Key, r.End, r.Timestamp, r.Stamps = s.req.Key, s.req.End, s.at, s.readStamps()
	s.continuePage(r)
}

func (s *snapshot) continuePage(r kv.Request) {
	s.start(s.newPart(r), func(part *operation, page *kv.Response) {
		if page.Code != kv.CodeOK {
			s.fail(page)
			return
		}
		s.note(part, page.Quiet)
		rows := slices.Clip(page.Rows)
		if len(s.result.Rows) > 0 {
			rows = append(s.result.Rows, rows...)
		}
		s.result, s.bytes = *page, s.bytes+page.DataBytes()
		s.result.Rows = rows
		if !page.More || len(rows) >= int(s.req.Limit) || s.bytes >= s.req.PageBytes() ||
			len(rows) > 0 && s.req.ResponseLimit != 0 {
			return
		}
		next := part.call.Request
		if next.Flags&kv.FlagReverse != 0 {
			next.End = page.ResumeKey
		} else {
			next.Key = page.ResumeKey
		}
		next.Limit, next.Ahead = s.req.Limit-uint32(len(rows)), page.Ahead
		s.continuePage(next)
	})
}

func (s *snapshot) reachedLimit() bool {
	return s.req.Limit > 0 && len(s.result.Rows) >= int(s.req.Limit)
}

// pageSpan returns the span on which the scan's rows depend.
func (s *snapshot) pageSpan() kv.Check {
	span := kv.Check{Key: s.req.Key, End: s.req.End}
	if !s.reachedLimit() {
		return span
	}
	if last := s.result.Rows[len(s.result.Rows)-1].Key; s.op.page.reverse() {
		span.Key = last
	} else {
		span.End = EndOf(kv.Check{Key: last})
	}
	return span
}

// coversPage reports whether the round has checked all of pageSpan.
func (s *snapshot) coversPage() bool {
	if s.checked == nil {
		return s.reachedLimit() || !s.result.More
	}
	return Covers(s.checked, []kv.Check{s.pageSpan()})
}

// spanToCheck returns the span for the next round. If the rows have moved beyond the last one, as
// in a queue, it takes whole ranges, so that the rounds end.
func (s *snapshot) spanToCheck() kv.Check {
	span := s.pageSpan()
	if s.checked == nil {
		return span
	}
	if !s.coversPage() {
		span = s.core.WholeRanges(span)
	}
	return kv.Check{
		Key: maxKey(s.req.Key, minKey(span.Key, s.checked[0].Key)),
		End: minKey(s.req.End, maxKey(span.End, s.checked[0].End)),
	}
}
