package core

import (
	"bytes"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Call is one client operation, with internal keys. The core owns it from Start until Done, and the
// caller must not modify its byte slices during that time.
//
// A scan may cross ranges. Its response is one page: More and ResumeKey describe the rest of the
// whole span, and the call for the next page must pass its Timestamp and Ahead. A call with
// Timestamp 0 begins a scan, and its Limit applies to the whole scan; pass 0 for no limit or for
// one above kv.MaxScanLimit. A range deletion processes all its pages and responds once.
//
// A kv.VerbNodeRead call gets any keys, and its response has a row for each; that of a missing key
// has no Version. Without a Timestamp the call is strictly serializable, like a scan (snapshot.go).
// With Ahead.Unchecked it runs only one round, and the response says whether that was Quiet. With
// kv.FlagKeysOnly it only returns a snapshot that is current for the keys and spans in Checks, and
// with an Age too it holds them at once.
type Call struct {
	Request  kv.Request    // ID and Identity are filled in by the core
	Deadline time.Duration // monotonic time; 0 for no deadline
	// LastRetry, unless it is 0, is the time after which a write that has only been refused does
	// not resume from a backoff. An attempt that is still in flight when the call ends would leave
	// its outcome unknown.
	LastRetry time.Duration
	// Done is called once with the final response. The response is valid until Done returns, but
	// its byte slices may be kept. Retryable codes are never delivered. After the deadline the code
	// is Unavailable, or UnknownOutcome for a write that may have been applied; for a range
	// deletion, Count is then the number of keys known to be deleted. Done may call Start and
	// Cancel, but must not block.
	Done func(*kv.Response)
	// Deleted, if set, receives the running count after each step of a range deletion. It must not
	// block or call the core.
	Deleted func(keys uint64)
	// Trace, if set, records the requests and waits of the call and of its parts.
	Trace *Trace

	op operation // private to the core
	// spanEnd, if set, is the end of a span whose ranges are all needed soon. Lookups then fetch as
	// many of them as they can.
	spanEnd []byte
	// forWatch marks the search for a watch's leader, which is never shed.
	forWatch bool
	// checkOnly marks a range deletion that is one page, with its whole span; see checkPermission.
	checkOnly bool
	// lookupOnly makes the call end as soon as the range of its key is cached.
	lookupOnly  bool
	freshLookup bool // its lookups bypass the nodes' caches
	// part marks a call of a snapshot. If node is set too, only that node gets one attempt.
	part bool
	node ids.NodeID
}

// LastRetryBefore returns the LastRetry for a call that starts now and is cancelled at end. It
// leaves a tenth of the time, and at most one default backoff, for the last attempt's response.
func LastRetryBefore(now, end time.Duration) time.Duration {
	return end - min((end-now)/10, DefaultBackoffMax)
}

// operation holds the state of a call in progress.
type operation struct {
	call     *Call
	sequence uint64     // part of the write ID; shared by all attempts and pages
	page     subrequest // the request, or the current page of a span
	ended    bool
	gaveUp   bool // it was cancelled, or its deadline has passed
	// unanswered is set at the end if an attempt other than the last may have taken effect, or may
	// still do so.
	unanswered bool

	snapshot  *snapshot // set while the call runs rounds
	changed   bool      // a response to a read at the call's timestamp was not quiet
	unstamped bool      // an attempt had no stamp for its node; see addStamp

	// The remaining fields are for span operations; see span.go.
	start, end []byte
	fixed      hlc.Timestamp // the read timestamp; 0 until it is chosen
	collecting bool
	pending    []*subrequest // concurrent requests; those of a scan's round are in its order
	reading    *reading      // set for a page that spans ranges; see scan.go
	deletion   *deletion     // set for a range deletion that has its timestamp; see delete_range.go
	until      []byte        // the end of the keys that collect or cover queries
	gaps       []kv.Check    // spans before cursor that turned out to be in further ranges
	cursor     []byte        // the first key that has not been queried yet
	covered    []kv.Check    // the spans after cursor whose timestamps nodes have sent, in order
	asked      []ids.NodeID  // the nodes whose timestamps have been requested
	visited    int           // the ranges before cursor that were asked themselves
	asking     int           // how many of them have not answered yet
	probing    bool          // the end of the last pending subrequest's range is not known yet
	highest    hlc.Timestamp // highest timestamp received so far
	deleted    uint64        // keys deleted by the pages so far
}

func (c *Core) begin(now time.Duration, call *Call) {
	op := &call.op
	*op = operation{call: call, fixed: call.Request.Timestamp}
	r := &call.Request
	if r.Verb.Keys() == kv.KeysOfOps && len(r.Ops) > 0 {
		r.Key = r.Ops[0].Key
	}
	op.start, op.end = r.Key, r.End
	if !r.Verb.Repeats() {
		c.nextSequence++
		op.sequence = c.nextSequence
	}
	c.initSub(&op.page, op, r)
	op.page.node = call.node
	widenListing(&op.page.req)
	if r.Stamps != nil && r.Timestamp == 0 && r.Verb != kv.VerbNodeRead {
		c.saveStamps(r.Stamps)
	}
	switch {
	case r.Verb == kv.VerbCollectClocks:
		c.beginCollect(now, op)
	case r.Verb.Keys() == kv.Span && bytes.Compare(op.start, op.end) >= 0:
		c.end(op, &kv.Response{Timestamp: op.fixed})
	case r.Verb == kv.VerbDeleteRange && op.fixed != 0 && !call.checkOnly:
		c.beginDeletion(now, op)
	case r.Verb == kv.VerbNodeRead && call.node == 0:
		c.beginRead(op)
	case c.startsEmpty(op, r), c.listsFewRanges(op):
		c.beginScan(now, op)
	default:
		c.dispatch(now, &op.page)
	}
}

// end finishes a call; deliver then passes the response to Done.
func (c *Core) end(op *operation, r *kv.Response) {
	if op.ended {
		return
	}
	op.ended, op.unanswered = true, op.page.unanswered()
	c.drop(&op.page)
	c.dropPending(op)
	if op.deletion != nil {
		op.deletion.stop(c)
	}
	if op.snapshot != nil {
		op.snapshot.stop()
	}
	c.finished = append(c.finished, finishedCall{op.call, r})
}

// dropPending abandons a call's concurrent requests.
func (c *Core) dropPending(op *operation) {
	for _, l := range op.pending {
		c.drop(l)
	}
	op.pending = nil
	if op.reading != nil {
		c.timers.disarm(&op.reading.stall)
		op.reading.stall.run = nil
	}
}

// giveUp ends a call that was cancelled, or whose deadline has passed.
func (c *Core) giveUp(op *operation) {
	op.gaveUp = true
	r := &kv.Response{Code: kv.CodeUnavailable, Message: op.lastProblem()}
	if op.page.inDoubt() || op.deleted > 0 || op.deletion != nil && op.deletion.commit != nil {
		r.Code = kv.CodeUnknownOutcome
	}
	if k := op.page.waited; k != nil {
		k.window.delay.gaveUp(c.now - op.page.since)
	}
	op.page.noteAbandoned()
	for _, l := range op.pending {
		l.noteAbandoned()
	}
	if op.reading != nil && len(op.reading.rows) > 0 {
		c.endRound(c.now, op) // the error is for the next page to report
		return
	}
	r.MaybeApplied = op.page.sent || r.Code == kv.CodeUnknownOutcome
	r.Count = uint32(min(op.deleted, 1<<32-1))
	c.end(op, r)
}

// lastProblem describes why the operation has not completed, for error messages.
func (op *operation) lastProblem() string {
	if op.snapshot != nil {
		return op.snapshot.lastProblem()
	}
	if d := op.deletion; d != nil && d.listing != nil {
		return d.listing.op.lastProblem()
	}
	if op.reading != nil && len(op.pending) > 0 {
		return op.pending[0].lastProblem()
	}
	return op.page.lastProblem()
}

func (l *subrequest) lastProblem() string {
	if l.state == subWaits {
		return "queued behind earlier requests that the node has not answered yet"
	}
	if a := l.attempt(l.awaited); l.state == subSent && a.bytes >= 1<<20 {
		return fmt.Sprintf(
			"node %v has not answered a request of %d MiB yet: on a slow link, allow more time",
			a.node, a.bytes>>20)
	}
	if l.state == subSent && l.write() {
		// The write may be waiting for a transaction's lock or reservation.
		return fmt.Sprintf("node %v has not answered yet: it is slow, or a transaction holds the key",
			l.attempt(l.awaited).node)
	}
	if l.last != "" {
		return l.last
	}
	if g := l.gate; g != nil && g.probe != nil && g.probe.last != "" {
		return g.probe.last
	}
	for _, o := range l.op.pending {
		if o.last != "" && !o.readsAhead() {
			return o.last
		}
	}
	if l.state == subLookup {
		return "the range lookup timed out"
	}
	return noResponse
}

const noResponse = "no response before the deadline"
