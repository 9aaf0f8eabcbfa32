package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Snapshots that delay no writer.
//
// They serve range deletions, scans that a transaction validates, and scans of very many ranges.
// Other scans are strictly serializable (snapshot.go), and read their later pages as in (2).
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
	if l != &op.page {
		if l.reverse() {
			l.req.Key = maxKey(l.want, e.start)
		} else {
			l.req.End = minKey(l.want, e.end())
		}
		return true
	}
	switch l.req.Verb {
	case kv.VerbReadTimestamp: // the call is for the range of its key
		l.req.End = nil
	case kv.VerbAtomic, kv.VerbLock, kv.VerbCommit:
		return c.checkAtomic(now, l, e)
	case kv.VerbRefresh:
		if bytes.Compare(op.end, e.end()) > 0 {
			c.cover(now, op, op.end)
			return false
		}
	case kv.VerbDeleteRange:
		if op.fixed == 0 {
			// All attempts must use the same timestamp, so choose it before the first attempt, even
			// if the span is within one range.
			c.collect(now, op)
			return false
		}
		if d := op.deletion; d != nil {
			l.req.End = minKey(op.end, e.end())
			d.sentUntil = maxKey(d.sentUntil, l.req.End)
		}
	case kv.VerbScan:
		if l.reverse() {
			l.req.Key = maxKey(op.start, e.start)
		} else {
			l.req.End = minKey(op.end, e.end())
		}
		switch clipped := op.clipped(l.req.Key, l.req.End); {
		case op.reading != nil, clipped && op.fixed != 0:
			c.readRound(now, op)
			return false
		case clipped && l.req.Limit == 0:
			c.beginScan(now, op)
			return false
		}
	case kv.VerbExport:
		if l.req.Ahead.Ranges > 0 && bytes.Compare(e.end(), op.end) < 0 {
			c.readRound(now, op)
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

// collect starts requesting a timestamp from every range in the span.
func (c *Core) collect(now time.Duration, op *operation) {
	c.drop(&op.page)
	op.collecting, op.cursor, op.until = true, op.start, op.end
	c.askNodes(now, op)
	c.coverMore(now, op)
}

// cover starts sending the call's request to every range from the start of the span up to until.
func (c *Core) cover(now time.Duration, op *operation, until []byte) {
	c.drop(&op.page)
	op.cursor, op.until = op.start, until
	c.coverMore(now, op)
}

// coverMore keeps up to spanWindow requests of collect or cover in flight. Cached ranges are
// queried in parallel. For an uncached one it sends a single probe, whose response reveals where
// the range ends.
func (c *Core) coverMore(now time.Duration, op *operation) {
	if op.until == nil {
		return // a nested call has finished
	}
	for !op.ended && op.asking == 0 && len(op.pending) < spanWindow {
		if n := len(op.gaps) - 1; n >= 0 {
			gap := &op.gaps[n]
			l, _ := c.coverFirst(op, gap.Key, gap.End)
			if gap.Key = l.want; bytes.Equal(gap.Key, gap.End) {
				op.gaps = op.gaps[:n]
			}
			c.dispatch(now, l)
			continue
		}
		if op.probing || !op.nextGap() {
			break
		}
		l, cached := c.coverFirst(op, op.cursor, op.until)
		if op.visited++; cached {
			op.cursor = l.want
		} else {
			op.probing, l.probe = true, true
		}
		c.dispatch(now, l)
	}
	if !op.ended && len(op.pending) == 0 {
		c.allCovered(now, op)
	}
}

// allCovered continues a call once every range has responded to coverMore.
func (c *Core) allCovered(now time.Duration, op *operation) {
	until := op.until
	switch op.until = nil; {
	case op.collecting:
		op.collecting, op.covered, op.asked = false, nil, nil
		if op.fixed = op.highest; op.page.req.Verb == kv.VerbDeleteRange {
			c.beginDeletion(now, op)
		} else {
			c.nextPage(now, op)
		}
	case op.deletion != nil:
		op.start = until
		c.deleteMore(now, op, true)
	default:
		c.end(op, &kv.Response{Quiet: !op.changed})
	}
}

// coverFirst adds a request for the first range of [key, end), or for all of it if that range is
// not cached.
func (c *Core) coverFirst(op *operation, key, end []byte) (l *subrequest, cached bool) {
	l = &subrequest{want: end}
	if op.collecting {
		c.initSub(l, op, &kv.Request{Verb: kv.VerbReadTimestamp, Key: key})
	} else {
		c.initSub(l, op, &op.call.Request)
		l.req.Key, l.req.Checks, l.req.Timestamp = key, nil, op.fixed
	}
	e := c.cache.find(key, false)
	if cached = e != nil && !e.suspect; cached {
		l.want = minKey(end, e.end())
	}
	op.pending = append(op.pending, l)
	return l, cached
}

// rangeCovered handles one range's response to a request of coverMore.
func (c *Core) rangeCovered(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op, next := l.op, l.reached(a, r)
	op.highest = max(op.highest, r.Timestamp)
	op.reportProgress()
	c.drop(l)
	op.pending = slices.DeleteFunc(op.pending, func(o *subrequest) bool { return o == l })
	if l.probe {
		op.cursor, op.probing = next, false
	} else if bytes.Compare(next, l.want) < 0 { // the range was smaller than cached
		op.gaps = append(op.gaps, kv.Check{Key: next, End: l.want})
	}
	if op.collecting && l.probe && op.nextGap() {
		c.askNodes(now, op) // the probe's lookup may have found more leaders
	}
	c.coverMore(now, op)
}

// nextPage requests the next page of the span.
func (c *Core) nextPage(now time.Duration, op *operation) {
	l := &op.page
	l.req.Timestamp = op.fixed
	l.req.Key, l.req.End = op.start, op.end
	l.open, l.held, l.avoid, l.refused = false, nil, 0, false
	l.hops, l.pauses = 0, 0
	l.renew()
	c.dispatch(now, l)
}

// reached returns the position up to which a response covers the span, in the order of the request.
func (l *subrequest) reached(a attempt, r *kv.Response) []byte {
	switch {
	case r.More:
		return r.ResumeKey
	case l.reverse():
		return a.key
	}
	return a.end
}

// walk visits the ranges of the remaining span in the order of the scan, with the keys that they
// have of it. It begins at from unless that is nil, and stops when visit returns false. If it stops
// at a range that is not cached or is suspect, it returns that position.
func (c *Core) walk(
	op *operation, from []byte, visit func(e *entry, key, end []byte) bool,
) (unknown []byte) {
	at, to := op.bounds()
	if from != nil {
		at = from
	}
	for reverse := op.page.reverse(); !bytes.Equal(at, to); {
		e := c.cache.find(at, reverse)
		if e == nil || e.suspect {
			return at
		}
		key, end := at, minKey(to, e.end())
		if at = end; reverse {
			key, end = maxKey(to, e.start), key
			at = key
		}
		if !visit(e, key, end) {
			break
		}
	}
	return nil
}
