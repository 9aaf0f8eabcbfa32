package core

import (
	"bytes"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Range deletions.
//
// Keys must disappear in key order. A backup's log does not say which request wrote a tombstone, so
// backup/history recognizes a deletion as a run of deleted keys without a survivor. If an
// interrupted deletion left holes, every release would list it as several, and a restore to the
// moment before one of them would undo only a part. So a page that deletes keys is sent only after
// the one before it has completed.
//
// That would take a round of consensus for each range, however small. A run of small ranges is
// therefore deleted as a batch, which is atomic and so leaves no holes either:
//
//  1. A scan lists the keys at or below the deletion's timestamp. No such version can be added.
//     The keys of locks are left to the pages.
//  2. A transaction deletes those keys, if they are unchanged.
//  3. The ranges get their pages concurrently. These find nothing left to delete, so their order
//     does not matter. They carry the transaction's write ID, so the nodes count its tombstones as
//     theirs, and record the deletion in their event logs.
//
// If the scan or the transaction fails, nothing has changed, and the deletion continues page by
// page.
//
// A page needs the permission to write its whole span, and a transaction only for its keys. A batch
// must not delete keys whose page is then denied, and missing from the event log. So the first scan
// runs beside a permission check of the deletion's span, and without that there are no batches.

const (
	// minBatchRanges is the number of ranges from which a batch is faster than their pages.
	minBatchRanges = 5
	maxBatchKeys   = 4096
	minBatchWindow = 8
)

// deletion holds the state of a range deletion.
type deletion struct {
	window int // the ranges of the next batch, at most; 0 if batches do not work

	// No batch begins before pagedUntil, or after a range that needed several pages.
	pagedUntil []byte
	within     bool   // the next page continues a range
	sentUntil  []byte // the highest end among the attempts of the current page

	permitted bool    // the permission check has succeeded
	checking  *Call   // that check, while it runs
	listing   *Call   // the scan of a batch, while it runs
	listed    func()  // continues after the scan, if that has ended before the check
	commit    *Commit // the transaction of a batch, while it runs
}

// beginDeletion starts to delete, once the timestamp is chosen.
func (c *Core) beginDeletion(now time.Duration, op *operation) {
	op.deletion = &deletion{}
	if op.start[0] == kv.UserPrefix && op.call.Request.Identity.Client == 0 {
		op.deletion.window = spanWindow
	}
	c.deleteMore(now, op, true)
}

// deleteMore continues with a batch, if that is allowed and worthwhile, or else with a page.
func (c *Core) deleteMore(now time.Duration, op *operation, mayBatch bool) {
	d := op.deletion
	if bytes.Compare(op.start, op.end) >= 0 {
		c.end(op, &kv.Response{
			Count: uint32(min(op.deleted, 1<<32-1)), Timestamp: op.fixed, Found: op.deleted > 0,
		})
		return
	}
	ranges, until := 0, op.start
	if mayBatch && d.window > 0 && bytes.Compare(op.start, d.pagedUntil) >= 0 {
		c.walk(op, nil, func(_ *entry, _, end []byte) bool {
			ranges, until = ranges+1, end
			return ranges < d.window
		})
		c.lookUpAhead(op, until, spanWindow)
	}
	if ranges < minBatchRanges {
		d.sentUntil = nil
		c.nextPage(now, op)
		return
	}
	c.listBatch(now, op, ranges, until)
}

// deletedPage handles the response to a page that was sent alone. All such pages share a sequence
// number, so that a node can recognize and count keys that were already deleted by an earlier
// attempt with different bounds. A batch would miss those, so it must not overlap a lost attempt.
func (c *Core) deletedPage(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op, d := l.op, l.op.deletion
	if l.unanswered() {
		d.pagedUntil = maxKey(d.pagedUntil, d.sentUntil)
	}
	c.drop(l)
	op.deleted, op.start = op.deleted+uint64(r.Count), l.reached(a, r)
	op.reportProgress()
	within := r.More && !c.cache.isBoundary(op.start)
	small := !within && !d.within
	d.within = within
	c.deleteMore(now, op, small)
}

// reportProgress tells the caller of a range deletion, whose timeout may apply to each step.
func (op *operation) reportProgress() {
	if op.deletion != nil && op.call.Deleted != nil {
		op.call.Deleted(op.deleted)
	}
}

// listBatch scans the keys of a batch. It reads at the present, so that a key which has been
// overwritten since the deletion's timestamp does not fail the transaction.
func (c *Core) listBatch(now time.Duration, op *operation, ranges int, until []byte) {
	d := op.deletion
	d.listing = &Call{Deadline: op.call.Deadline, Trace: op.call.Trace, Request: kv.Request{
		Verb: kv.VerbScan, Flags: kv.FlagKeysOnly, Key: op.start, End: until,
		Timestamp: max(op.fixed, c.stamp), Limit: maxBatchKeys,
		Ahead: kv.ReadAhead{Ranges: uint8(ranges - 1)}.WithBytes(2 * maxBatchKeys * rowBytes),
	}}
	d.listing.Request.SetHeldSpan(op.start, until)
	d.listing.Done = func(r *kv.Response) {
		if d.listing = nil; op.ended {
			return
		}
		if d.checking != nil {
			kept := *r
			d.listed = func() { c.batchListed(op, &kept, until) }
			return
		}
		c.batchListed(op, r, until)
	}
	if !d.permitted {
		c.checkPermission(now, op)
	}
	c.begin(now, d.listing)
}

// checkPermission sends a page for the whole remaining span, at a timestamp below all versions. It
// deletes nothing, and a node authorizes it before it clips the span to its range.
func (c *Core) checkPermission(now time.Duration, op *operation) {
	d := op.deletion
	d.checking = &Call{Deadline: op.call.Deadline, checkOnly: true, Request: kv.Request{
		Verb: kv.VerbDeleteRange, Key: op.start, End: op.end, Timestamp: 1,
	}}
	d.checking.Trace = op.call.Trace
	d.checking.Done = func(r *kv.Response) {
		d.checking, d.permitted = nil, r.Code == kv.CodeOK
		if d.listed != nil && !op.ended {
			d.listed()
		}
	}
	c.begin(now, d.checking)
}

// batchListed continues after the scan of a batch and the permission check.
func (c *Core) batchListed(op *operation, r *kv.Response, until []byte) {
	d := op.deletion
	if r.More && r.Code == kv.CodeOK {
		until, d.window = r.ResumeKey, max(d.window/2, minBatchWindow)
	} else {
		d.window = min(2*d.window, spanWindow)
	}
	switch {
	case !d.permitted:
		c.batchFailed(op, &kv.Response{Code: kv.CodeDenied, Message: r.Message})
	case r.Code != kv.CodeOK:
		c.batchFailed(op, r)
	case c.RangesIn(kv.Check{Key: op.start, End: until}, minBatchRanges) < minBatchRanges:
		d.pagedUntil, d.window = until, max(d.window/2, minBatchWindow)
		c.deleteMore(c.now, op, false)
	default:
		c.commitBatch(op, r, until)
	}
	c.finish(c.now)
}

// commitBatch deletes the listed keys, and then sends the pages up to until.
func (c *Core) commitBatch(op *operation, listed *kv.Response, until []byte) {
	t := &Commit{Since: listed.Timestamp, Deadline: op.call.Deadline, Trace: op.call.Trace}
	for _, row := range listed.Rows {
		if row.Version <= op.fixed && !row.Marks.OfLock() {
			t.Writes = append(t.Writes, kv.Op{
				Key: row.Key, Delete: true, Expect: kv.ExpectUnchanged, ExpectedVersion: t.Since,
			})
		}
	}
	if len(t.Writes) == 0 || canary.On(canary.DeletionLeavesHoles) {
		op.deleted += uint64(len(t.Writes))
		c.cover(c.now, op, until)
		return
	}
	t.Done = func(r *kv.Response) {
		if op.deletion.commit = nil; op.ended {
			return
		}
		if r.Code == kv.CodeOK {
			op.deleted, op.sequence = op.deleted+uint64(len(t.Writes)), t.m.id.Sequence
			op.reportProgress()
			c.cover(c.now, op, until)
		} else {
			c.batchFailed(op, r)
		}
		c.finish(c.now)
	}
	op.deletion.commit = t
	c.Commit(c.now, t)
}

// batchFailed continues with a page. If the cause lasts, that page or a later one reports it.
func (c *Core) batchFailed(op *operation, r *kv.Response) {
	d := op.deletion
	switch r.Code {
	case kv.CodeUnknownOutcome, kv.CodeInternal:
		c.end(op, &kv.Response{
			Code: r.Code, Message: r.Message, Count: uint32(min(op.deleted, 1<<32-1)),
		})
		return
	case kv.CodeConflict, kv.CodeLocked, kv.CodeUnavailable:
		d.window = max(d.window/8, minBatchWindow)
	default:
		d.window = 0
	}
	if op.call.Deadline != 0 && c.now >= op.call.Deadline {
		op.page.last = r.Message
		c.giveUp(op)
		return
	}
	c.deleteMore(c.now, op, false)
}

// stop ends the calls or the transaction of a batch.
func (d *deletion) stop(c *Core) {
	for _, call := range []*Call{d.checking, d.listing} {
		if call != nil && !call.op.ended {
			c.giveUp(&call.op)
		}
	}
	if t := d.commit; t != nil && !t.m.ended {
		t.Deadline = max(c.now, 1)
		t.m.giveUp()
	}
}
