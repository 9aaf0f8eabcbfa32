package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Consistent scans across ranges.
//
// The core requests a timestamp from the leader of every range in the span, and reads all pages at
// the maximum, T. The rows then form one snapshot that includes every write acknowledged before the
// scan began:
//
//  1. A leader's timestamp is at or above the version of every write that its range acknowledged
//     before the request arrived. So a write in the span that was acknowledged before the scan
//     began is at or below the timestamp of the range that held its key when it was queried, and
//     hence at or below T.
//  2. Reading a page at T records T as read and waits for in-flight writes at or below T. The page
//     therefore returns exactly the versions at or below T, and that result never changes.
//
// It follows that any range may serve a page. A range that was not queried came from splits and
// merges of ranges that were, and (1) already bounds the earlier writes to its keys. So no range is
// queried twice when boundaries change. The only requirement is that the queried ranges covered the
// span, each part through a leader that held it. To ensure this, the core clips each request to the
// range it is routed to, and a leader rejects a request that extends beyond its range. The core
// then retries that part range by range.
//
// No bound on clock offsets is needed: a leader whose clock is behind T adopts T from the frame
// before it serves the page.
//
// A span within one range needs no timestamp requests, because its leader chooses T. A scan with a
// limit first tries only its first range: if it reaches the limit there, the rest of the span does
// not matter.

// clip restricts a subrequest to the range it is routed to. It returns false if the subrequest must
// not be sent, because clip has started other work instead.
func (c *Core) clip(now time.Duration, l *subrequest, e *entry) bool {
	op := l.op
	switch l.req.Verb {
	case kv.VerbReadTimestamp:
		l.req.End = minKey(l.want, e.end())
	case kv.VerbAtomic, kv.VerbLock, kv.VerbCommit:
		return c.checkAtomic(now, l, e)
	case kv.VerbRefresh:
		if len(op.end) > 0 {
			l.req.End = minKey(op.end, e.end())
		}
	case kv.VerbDeleteRange:
		l.req.End = minKey(op.end, e.end())
	case kv.VerbScan:
		if l.reverse() {
			l.req.Key = maxKey(op.start, e.start)
		} else {
			l.req.End = minKey(op.end, e.end())
		}
		if op.fixed == 0 && l.req.Limit == 0 && op.clipped(l.req.Key, l.req.End) {
			c.collect(now, op)
			return false
		}
	}
	return true
}

// clipped reports whether [key, end) is smaller than the remaining span.
func (op *operation) clipped(key, end []byte) bool {
	return !bytes.Equal(key, op.start) || !bytes.Equal(end, op.end)
}

// checkAtomic rejects an atomic batch that spans several ranges. The cache may be stale, so it
// looks the range up once before rejecting. The leader checks accepted batches again.
func (c *Core) checkAtomic(now time.Duration, l *subrequest, e *entry) bool {
	if e.holdsAll(&l.req) {
		return true
	}
	if !l.checked {
		l.checked = true
		e.suspect = true
		c.lookup(now, l)
		return false
	}
	c.complete(now, l, attempt{node: e.leader}, &kv.Response{
		Code: kv.CodeCrossRange, Message: "the keys are in more than one range",
	})
	return false
}

// holdsAll reports whether all keys of a batch are in the range.
func (e *entry) holdsAll(r *kv.Request) bool {
	for i := range r.Ops {
		if !e.holdsKey(r.Ops[i].Key) {
			return false
		}
	}
	for i := range r.Checks {
		c := &r.Checks[i]
		if !e.holdsKey(c.Key) || bytes.Compare(c.End, e.end()) > 0 {
			return false
		}
	}
	return true
}

// holdsKey reports whether a key is in the range.
func (e *entry) holdsKey(key []byte) bool {
	return bytes.Compare(key, e.start) >= 0 && bytes.Compare(key, e.end()) < 0
}

// refreshed handles one range's response to a refresh request, and continues with the rest of the
// span.
func (c *Core) refreshed(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op := l.op
	if len(op.end) == 0 || bytes.Compare(a.end, op.end) >= 0 {
		c.end(op, r)
		return
	}
	c.drop(l)
	l.req.Key = a.end
	l.hops, l.pauses, l.avoid = 0, 0, 0
	c.dispatch(now, l)
}

// collect starts requesting a timestamp from every range in the span.
func (c *Core) collect(now time.Duration, op *operation) {
	c.drop(&op.page)
	op.collecting = true
	op.cursor = op.start
	c.askNodes(now, op)
	c.collectMore(now, op)
}

// collectMore keeps up to collectWindow timestamp requests in flight. Cached ranges are queried in
// parallel. For an uncached one it sends a single probe, whose response reveals where the range
// ends.
func (c *Core) collectMore(now time.Duration, op *operation) {
	for !op.ended && !op.probing && op.asking == 0 && len(op.pending) < collectWindow &&
		op.nextGap() {
		l := &subrequest{}
		c.initSub(l, op, &kv.Request{Verb: kv.VerbReadTimestamp, Key: op.cursor})
		l.want, op.visited = op.end, op.visited+1
		if e := c.cache.find(op.cursor, false); e != nil && !e.suspect {
			l.want = minKey(op.end, e.end())
			op.cursor = l.want
		} else {
			op.probing, l.probe = true, true
		}
		op.pending = append(op.pending, l)
		c.dispatch(now, l)
	}
	if op.ended || op.probing || len(op.pending) > 0 || !op.collecting {
		return
	}
	op.collecting, op.covered, op.asked = false, nil, nil
	op.fixed = op.highest
	if op.firstEmpty {
		c.lookAhead(now, op, firstAhead)
		return
	}
	c.nextPage(now, op)
}

// collected handles one range's response to a timestamp request.
func (c *Core) collected(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op := l.op
	op.highest = max(op.highest, r.Timestamp)
	next := a.end
	c.drop(l)
	if l.probe {
		op.cursor, op.probing = next, false
	} else if bytes.Compare(next, l.want) < 0 {
		// The range was smaller than cached: continue with the rest of the requested span.
		l.req.Key = next
		l.hops, l.pauses, l.avoid = 0, 0, 0
		c.dispatch(now, l)
		return
	}
	op.pending = slices.DeleteFunc(op.pending, func(o *subrequest) bool { return o == l })
	if l.probe && op.nextGap() {
		c.askNodes(now, op) // the probe's lookup may have found more leaders
	}
	c.collectMore(now, op)
}

// nextPage requests the next page of the span. All pages of a range deletion share a sequence
// number, so that a node can recognize and count keys that were already deleted by an earlier
// attempt with different bounds.
func (c *Core) nextPage(now time.Duration, op *operation) {
	l := &op.page
	l.req.Timestamp = op.fixed
	l.req.Key, l.req.End = op.start, op.end
	l.open, l.held, l.avoid, l.refused = false, nil, 0, false
	l.hops, l.pauses = 0, 0
	l.renew()
	c.dispatch(now, l)
}

// remains returns the rest of the span after a page.
func remains(l *subrequest, a attempt, r *kv.Response) (start, end []byte, more bool) {
	start, end = l.op.start, l.op.end
	switch {
	case l.reverse() && r.More:
		end = r.ResumeKey
	case l.reverse():
		end = a.key
	case r.More:
		start = r.ResumeKey
	default:
		start = a.end
	}
	return start, end, bytes.Compare(start, end) < 0
}

// scanned handles the response to a scan request, and normally returns that page to the caller.
func (c *Core) scanned(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op := l.op
	if l != &op.page {
		c.looked(now, l, a, r)
		return
	}
	if op.fixed == 0 && uint32(len(r.Rows)) < l.req.Limit && op.clipped(a.key, a.end) {
		// The first range alone did not reach the limit, and its timestamp is not valid for the
		// other ranges.
		op.firstEmpty = len(r.Rows) == 0 && !r.More && !l.reverse()
		if op.firstEmpty {
			c.noteScan(a.key, a.end, false)
		}
		c.collect(now, op)
		return
	}
	start, end, more := remains(l, a, r)
	if more && op.fixed != 0 && len(r.Rows) == 0 && !r.More && !l.reverse() {
		op.start = start
		c.lookAhead(now, op, firstAhead)
		return
	}
	r.More, r.ResumeKey = more, nil
	if more && l.reverse() {
		r.ResumeKey = end
	} else if more {
		r.ResumeKey = start
	}
	if op.fixed != 0 {
		r.Timestamp = op.fixed
	}
	c.end(op, r)
}

// startsEmpty reports whether a scan with a limit begins in a range where the last scan found no
// keys. If so, trying that range alone is not worthwhile.
func (c *Core) startsEmpty(op *operation, r *kv.Request) bool {
	if r.Verb != kv.VerbScan || r.Flags&kv.FlagReverse != 0 || r.Limit == 0 || op.fixed != 0 {
		return false
	}
	e := c.cache.find(op.start, false)
	return e != nil && e.seemsEmpty(op.start) && bytes.Compare(e.end(), op.end) < 0
}

// noteScan records whether a scan found keys in [from, end), if end is a range boundary.
func (c *Core) noteScan(from, end []byte, some bool) {
	if e := c.cache.find(from, false); e != nil && bytes.Equal(e.end(), end) {
		e.noteScan(from, some)
	}
}

// lookAhead skips empty ranges, such as those that a drained queue leaves behind. It requests one
// key from each of the next ranges concurrently, and the page begins at the first range that has
// one. By (2) above, the order of the responses does not matter. An uncached range is left to the
// next page. Ranges that the last scan found empty do not count against the window.
func (c *Core) lookAhead(now time.Duration, op *operation, window int) {
	c.drop(&op.page)
	op.ahead = window
	unknown, cursor := 0, op.start
	for unknown < window && len(op.pending) < collectWindow && bytes.Compare(cursor, op.end) < 0 {
		e := c.cache.find(cursor, false)
		if e == nil || e.suspect {
			break
		}
		if !e.seemsEmpty(cursor) {
			unknown++
		}
		l := &subrequest{}
		c.initSub(l, op, &kv.Request{
			Verb: kv.VerbScan, Flags: kv.FlagKeysOnly | op.call.Request.Flags&kv.FlagAnyCopy,
			Limit: 1, Timestamp: op.fixed, Key: cursor,
			Value: op.call.Request.Value, // the held span
		})
		l.want = minKey(op.end, e.end())
		cursor = l.want
		op.pending = append(op.pending, l)
	}
	if len(op.pending) == 0 {
		c.nextPage(now, op)
		return
	}
	for _, l := range slices.Clone(op.pending) {
		if op.ended {
			return
		}
		c.dispatch(now, l)
	}
}

// looked handles one range's response to lookAhead.
func (c *Core) looked(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op := l.op
	c.drop(l)
	some := len(r.Rows) > 0 || r.More
	if !some && bytes.Compare(a.end, l.want) < 0 {
		// The range was smaller than cached: continue with the rest of the requested span.
		l.req.Key = a.end
		l.hops, l.pauses, l.avoid = 0, 0, 0
		c.dispatch(now, l)
		return
	}
	l.looked, l.some = true, some
	// A range of recently deleted values looks empty, but only after all of them have been read.
	// Dozens of such requests would fill the nodes' queues, and narrow this client's windows.
	slow := a.link != nil && now-a.at > slowResponse+2*a.link.rtt
	if c.noteScan(a.key, a.end, some || slow); slow {
		op.ahead = firstAhead / growAhead
	}
	for len(op.pending) > 0 && op.pending[0].looked && !op.pending[0].some {
		op.start, op.pending = op.pending[0].want, op.pending[1:]
	}
	switch {
	case len(op.pending) > 0 && !op.pending[0].looked:
		return // an earlier range has not responded yet
	case len(op.pending) > 0:
		for _, l := range op.pending {
			c.drop(l)
		}
		op.pending = nil
		c.nextPage(now, op)
	case bytes.Compare(op.start, op.end) >= 0:
		c.end(op, &kv.Response{Timestamp: op.fixed})
	default:
		c.lookAhead(now, op, min(growAhead*op.ahead, collectWindow))
	}
}

// deletedPage handles a page of a range deletion, and requests the next one.
//
// The pages must stay in key order. The event log and backup/history recognize a deletion by that,
// and a restore could otherwise undo only a part of one that was interrupted.
func (c *Core) deletedPage(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op := l.op
	op.deleted += uint64(r.Count)
	if op.call.Deleted != nil {
		op.call.Deleted(op.deleted)
	}
	c.drop(l)
	start, _, more := remains(l, a, r)
	if !more {
		c.end(op, &kv.Response{
			Count: uint32(min(op.deleted, 1<<32-1)), Timestamp: op.fixed, Found: op.deleted > 0,
		})
		return
	}
	op.start = start
	c.nextPage(now, op)
}
