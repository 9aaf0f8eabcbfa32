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
// whole span, and Timestamp must be passed to the calls for later pages. A call with Timestamp 0
// begins a scan, and its Limit applies to the whole scan; pass 0 for no limit or for one above
// kv.MaxScanLimit. A range deletion processes all its pages and responds once.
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
	// Deleted, if set, receives the running count after each page of a range deletion. It must not
	// block or call the core.
	Deleted func(keys uint64)

	op operation // private to the core
	// spanEnd, if set, is the end of a span whose ranges are all needed soon. Lookups then fetch as
	// many of them as they can.
	spanEnd []byte
	// forWatch marks the search for a watch's leader, which is never shed.
	forWatch bool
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
	// unanswered is set at the end if an attempt other than the last may have taken effect, or may
	// still do so.
	unanswered bool

	// The remaining fields are for span operations; see span.go.
	start, end []byte
	fixed      hlc.Timestamp // the read timestamp; 0 until it is chosen
	collecting bool
	pending    []*subrequest // timestamp or look-ahead subrequests in flight, in key order
	firstEmpty bool          // the first range was empty
	ahead      int           // number of ranges that lookAhead queries concurrently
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
	switch {
	case r.Verb.Keys() == kv.Span && bytes.Compare(op.start, op.end) >= 0:
		c.end(op, &kv.Response{Timestamp: op.fixed})
	case r.Verb == kv.VerbDeleteRange && op.fixed == 0:
		// All attempts of a range deletion must use the same timestamp, so choose it before the
		// first attempt, even if the span is within one range.
		c.collect(now, op)
	case c.startsEmpty(op, r):
		op.firstEmpty = true
		c.collect(now, op)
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
	for _, l := range op.pending {
		c.drop(l)
	}
	op.pending = nil
	c.finished = append(c.finished, finishedCall{op.call, r})
}

// giveUp ends a call that was cancelled, or whose deadline has passed.
func (c *Core) giveUp(op *operation) {
	r := &kv.Response{Code: kv.CodeUnavailable, Message: op.lastProblem()}
	if op.page.inDoubt() || op.deleted > 0 {
		r.Code = kv.CodeUnknownOutcome
	}
	if k := op.page.waited; k != nil {
		k.window.delay.gaveUp(c.now - op.page.since)
	}
	r.MaybeApplied = op.page.sent
	r.Count = uint32(min(op.deleted, 1<<32-1))
	c.end(op, r)
}

// lastProblem describes why the operation has not completed, for error messages.
func (op *operation) lastProblem() string {
	if op.page.state == subWaits {
		return "queued behind earlier requests that the node has not answered yet"
	}
	if a := op.page.attempt(op.page.awaited); op.page.state == subSent && a.bytes >= 1<<20 {
		return fmt.Sprintf(
			"node %v has not answered a request of %d MiB yet: on a slow link, allow more time",
			a.node, a.bytes>>20)
	}
	if op.page.state == subSent && op.page.write() {
		// The write may be waiting for a transaction's lock or reservation.
		return fmt.Sprintf("node %v has not answered yet: it is slow, or a transaction holds the key",
			op.page.attempt(op.page.awaited).node)
	}
	if op.page.last != "" {
		return op.page.last
	}
	if g := op.page.gate; g != nil && g.probe != nil && g.probe.last != "" {
		return g.probe.last
	}
	for _, l := range op.pending {
		if l.last != "" {
			return l.last
		}
	}
	if op.page.state == subLookup {
		return "the range lookup timed out"
	}
	return "no response before the deadline"
}
