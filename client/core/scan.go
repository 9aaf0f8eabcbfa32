package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Read-ahead.
//
// Once a scan has its timestamp, the order in which ranges are read does not matter (span.go). A
// page is therefore read in rounds, each of which requests the next few ranges at once. The page
// takes their rows in key order, up to the first range that is incomplete or has failed, and drops
// the rest. It thus has all keys up to its ResumeKey, and the next page meets a lasting error
// again, after the caller has seen the rows before it. Only a round without rows is followed by
// another in the same call. Nothing is in flight or buffered between calls.
//
// The window (kv.ReadAhead) starts at one range, and grows with what the earlier pages have
// returned, so a loop that stops early has fetched a bounded multiple of what it consumed. The
// round's first request has the caller's limits, and the others share the window's bytes.

const (
	maxAheadBytes = 16 << 20
	// The window's ranges double in each round, or grow by fastGrowth if all were below smallRange.
	fastGrowth = 8
	smallRange = 16 << 10
	minShare   = 1 << 10 // the bytes requested of a range, at least
	rowBytes   = 64      // what a row adds to kv.Response.DataBytes, besides its key and value
	// slowWindow limits the window after a slow response without rows. A range of recently deleted
	// values looks empty, but only after all of them have been read. Dozens of such requests would
	// fill the nodes' queues, and narrow this client's windows.
	slowWindow = 4
)

// reading holds the state of a page that spans ranges.
type reading struct {
	rows []kv.KeyValue
	// stall is armed while the page has rows, and waits for a later range; see checkStall.
	stall alarm
	round round
}

// round is what the responses to one set of concurrent requests have added to the page.
type round struct {
	began    time.Duration
	requests int
	ranges   int  // complete ranges
	bytes    int  // of all rows
	largest  int  // the bytes of the largest range
	cut      bool // it ended at a range that exceeded the limits of its request
	slow     bool // see slowWindow
	late     bool // its several requests have taken long; see endRound
}

// scanned handles the response to a scan's only request, and normally returns that page.
func (c *Core) scanned(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op := l.op
	op.collapse(r)
	keep := l.req.Ahead.Validated && r.More // the next page may reach the limit in the same range
	if op.fixed == 0 && uint32(len(r.Rows)) < l.req.Limit && op.clipped(a.key, a.end) && !keep {
		// The first range alone did not reach the limit, and its timestamp is not valid for the
		// other ranges.
		if !r.More {
			c.noteScan(a.key, a.end, len(r.Rows) > 0)
			l.req.Ahead.Ranges = max(l.req.Ahead.Ranges, 1)
		}
		c.beginScan(now, op)
		return
	}
	op.advance(l.reached(a, r))
	op.passPrefix(r.Rows)
	if bytes.Compare(op.start, op.end) < 0 {
		size := r.DataBytes()
		r.Ahead = round{bytes: size, largest: size, cut: r.More}.next(l.req.Ahead)
	}
	c.endPage(op, r)
}

// advance removes the keys before a position, in the order of the scan, from the remaining span.
func (op *operation) advance(to []byte) {
	if op.page.reverse() {
		op.end = maxKey(op.start, minKey(op.end, to))
	} else {
		op.start = minKey(op.end, maxKey(op.start, to))
	}
}

// passed reports whether the scan has reached a position.
func (op *operation) passed(position []byte) bool {
	if op.page.reverse() {
		return bytes.Compare(op.end, position) <= 0
	}
	return bytes.Compare(op.start, position) >= 0
}

// bounds returns where the remaining span begins and ends, in the order of the scan.
func (op *operation) bounds() (from, to []byte) {
	if op.page.reverse() {
		return op.end, op.start
	}
	return op.start, op.end
}

// endPage returns a page, which resumes at the remaining span.
func (c *Core) endPage(op *operation, r *kv.Response) {
	r.More, r.ResumeKey = bytes.Compare(op.start, op.end) < 0, nil
	if r.More {
		r.ResumeKey, _ = op.bounds()
	}
	if op.fixed != 0 {
		r.Timestamp, r.Quiet = op.fixed, !op.changed
	} else if c.validatesPage(op, r) {
		return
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

// readRound requests the ranges of the window. REQUIRES: the first of them is cached.
func (c *Core) readRound(now time.Duration, op *operation) {
	c.drop(&op.page)
	if op.reading == nil {
		op.reading = &reading{stall: alarm{index: notArmed}}
	}
	c.planRound(op)
	op.reading.round = round{began: now, requests: len(op.pending)}
	for _, l := range op.pending {
		c.dispatch(now, l)
	}
	if op.page.req.Ahead.Ranges > 0 {
		c.lookUpAhead(op, op.pending[len(op.pending)-1].want, fastGrowth*len(op.pending))
	}
}

// planRound creates the requests of a round, up to the first range that is not cached. Ranges that
// the last scan found empty, such as those of a drained queue, do not count against the window.
func (c *Core) planRound(op *operation) {
	window, page := op.page.req.Ahead, &op.page.req
	wanted := int(window.Ranges) + 1
	// A response may take twice its share; see limitTo. If the caller has reserved memory, then
	// half of that is for the first range.
	share, spare := max(min(window.Bytes()/wanted, kv.MaxScanBytes), minShare), 2*maxAheadBytes
	if page.ResponseLimit != 0 {
		spare = int(page.ResponseLimit) / 2
		share = max(min(share, spare/2/wanted), minShare)
	}
	c.walk(op, nil, func(e *entry, key, end []byte) bool {
		if op.expectsToPass(key, end) {
			return true
		}
		size, empty := share, e.seemsEmpty(key) && !window.Within && !op.exports()
		if empty {
			size = minShare
		}
		if len(op.pending) > 0 && spare < 2*size {
			return false
		}
		l := &subrequest{want: end}
		c.initSub(l, op, page)
		if l.req.Key, l.req.End = key, end; l.reverse() {
			l.want = key
		}
		if len(op.pending) > 0 {
			spare -= l.limitTo(size)
			if first := &op.pending[0].req; page.ResponseLimit != 0 {
				first.ResponseLimit -= l.req.ResponseLimit
			}
		}
		if op.pending = append(op.pending, l); !empty {
			wanted--
		}
		return wanted > 0 && len(op.pending) < spanWindow
	})
}

// limitTo restricts a scan request to a share of the window, and returns the most that its response
// can take. A page always has a row, of any size, unless a response limit forbids that.
func (l *subrequest) limitTo(share int) int {
	l.req.ResponseLimit = uint32(2 * share)
	if l.op.exports() { // its cursor is for the first range
		l.req.Limit, l.req.Expected = kv.ExportLimit(min(share, l.req.ExportBytes())), nil
		return 2 * share
	}
	if rows := uint32(share / rowBytes); l.req.Limit == 0 || rows < l.req.Limit {
		l.req.Limit = min(rows, kv.MaxScanLimit)
	}
	l.req.SetPageBytes(min(share, l.req.PageBytes()))
	return 2 * share
}

// readAhead handles one range's response in a round, whatever its code.
func (c *Core) readAhead(now time.Duration, l *subrequest, a attempt, r *kv.Response) {
	op, s := l.op, l.op.reading
	c.drop(l)
	l.result, l.resume = new(*r), l.reached(a, r)
	if op.exports() {
		l.result, l.resume = exportPart(r), r.ResumeKey
	} else if r.Code == kv.CodeOK || r.NeededBytes() > 0 {
		some := len(r.Rows) > 0 || r.More
		slow := len(r.Rows) == 0 && a.link != nil && now-a.at > slowResponse+2*a.link.rtt
		s.round.slow = s.round.slow || slow
		c.noteScan(a.key, a.end, some || slow)
	}
	for len(op.pending) > 0 && op.pending[0].result != nil {
		if !c.takeFirst(op) {
			c.endRound(now, op)
			return
		}
	}
	switch {
	case len(op.pending) == 0:
		c.endRound(now, op)
	case len(s.rows) > 0 && s.stall.run == nil:
		since := now
		c.nextOrder++
		s.stall.order = c.nextOrder
		s.stall.run = func(now time.Duration) { c.checkStall(now, op, since) }
		c.timers.arm(&s.stall, now+c.cfg.PingAfter)
	}
}

// takeFirst adds the response to the first pending request to the page. It reports whether the page
// may continue with the next one.
func (c *Core) takeFirst(op *operation) bool {
	s, l := op.reading, op.pending[0]
	r := l.result
	op.pending = op.pending[1:]
	if r.Code != kv.CodeOK {
		s.round.cut = r.NeededBytes() > 0
		// A request that has shared the caller's memory is repeated with all of it.
		if len(s.rows) == 0 && (!s.round.cut || s.round.requests == 1) {
			c.end(op, r)
		}
		return false
	}
	op.collapse(r)
	limit := op.rowLimit()
	if room := limit - len(s.rows); limit > 0 && len(r.Rows) > room {
		if l.resume = r.Rows[room].Key; l.reverse() {
			l.resume = r.Rows[room-1].Key
		}
		r.Rows, r.More = r.Rows[:room], true
	}
	if size := r.DataBytes(); size > 0 {
		s.round.bytes, s.round.largest = s.round.bytes+size, max(s.round.largest, size)
		if len(s.rows) == 0 {
			s.rows = slices.Clip(r.Rows)
		} else {
			s.rows = append(s.rows, r.Rows...)
		}
	}
	if len(op.pending) > 0 || s.round.ranges == 0 || !canary.On(canary.ReadAheadRepeats) {
		op.advance(l.resume)
	}
	op.passPrefix(r.Rows)
	skips := canary.On(canary.ReadAheadSkips) && s.round.ranges > 0
	if !bytes.Equal(l.resume, l.want) && !op.passed(l.want) && !skips {
		// The range has more rows, or else it has split.
		s.round.cut = r.More && !c.cache.isBoundary(l.resume)
		if s.round.cut && len(s.rows) == 0 {
			// The leader has stopped among deleted keys. Returning shows the caller some progress.
			c.endPage(op, &kv.Response{Ahead: s.round.next(op.page.req.Ahead)})
		}
		return false
	}
	s.round.ranges++
	return c.dropPassed(op) && (limit == 0 || len(s.rows) < limit)
}

// endRound drops the requests that the page has not taken, and returns the page unless it is empty.
func (c *Core) endRound(now time.Duration, op *operation) {
	if op.ended {
		return
	}
	c.dropPending(op)
	s, window := op.reading, &op.page.req.Ahead
	// On a slow link, the responses that checkStall drops would delay the next page, so the
	// window must stop growing before that. A round that takes half of the time narrows it.
	took := now - s.round.began
	s.round.late = s.round.requests > 1 && took > c.cfg.AttemptTimeout/4+c.RoundTrip()
	*window = s.round.next(*window)
	if len(s.rows) == 0 && bytes.Compare(op.start, op.end) < 0 {
		c.nextPage(now, op)
		return
	}
	if op.exports() {
		c.end(op, joinExport(&kv.Response{Rows: s.rows, Ahead: *window}))
		return
	}
	if left := int(op.page.req.Limit) - len(s.rows); left > 0 && len(s.rows) > 0 {
		// no more ranges than would reach the limit, if they are like these
		window.Ranges = uint8(min(int(window.Ranges), left*s.round.ranges/len(s.rows)))
	}
	c.endPage(op, &kv.Response{Rows: s.rows, Ahead: *window})
}

// checkStall returns the rows that a page has, if the next range is in trouble or takes long.
// The caller may not need that range at all.
func (c *Core) checkStall(now time.Duration, op *operation, since time.Duration) {
	l := op.pending[0]
	underWay := l.state == subWaits || l.state == subLookup ||
		l.state == subSent && c.healthy(now, l.attempt(l.awaited).node)
	if underWay && now-since < c.cfg.AttemptTimeout/2 {
		c.timers.arm(&op.reading.stall, now+c.cfg.PingAfter)
		return
	}
	c.endRound(now, op)
}

// readsAhead reports whether an earlier range of the same page has yet to respond.
func (l *subrequest) readsAhead() bool {
	return l.op.reading != nil && len(l.op.pending) > 0 && l != l.op.pending[0]
}

// next returns the window that follows a round.
func (r round) next(last kv.ReadAhead) kv.ReadAhead {
	next := last.WithBytes(min(last.Bytes()+3*r.bytes, maxAheadBytes))
	if r.late {
		next = last.WithBytes(min(r.bytes, last.Bytes()))
	}
	ranges, growth := int(last.Ranges)+1, 2
	if r.largest < smallRange {
		growth = fastGrowth
	}
	switch {
	case r.cut && r.ranges == 0:
		ranges = 1
	case r.cut:
		ranges /= 4
	case last.Within && r.ranges <= 1: // the rest of a large range says nothing about the next
	default:
		ranges = max(ranges, growth*min(r.ranges, ranges))
		ranges = min(ranges, next.Bytes()/max(2*r.largest, 1), spanWindow)
	}
	if r.slow {
		ranges = min(ranges, slowWindow)
	}
	next.Ranges, next.Within = uint8(max(ranges, 1)-1), r.cut
	return next
}
