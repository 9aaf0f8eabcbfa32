package core

import (
	"bytes"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Call is one operation of a user. Its keys are internal keys. The core owns the call from Start
// until Done; the caller must not change its byte slices meanwhile.
//
// Scans: a scan may cross ranges. The response is one page, with More and ResumeKey for the rest
// of the whole span, and Timestamp for the calls that fetch the following pages. A call with
// Timestamp 0 begins a scan; its Limit, if not 0, is the limit of the whole scan, and a limit
// above kv.MaxScanLimit must be given as 0. A range deletion runs all its pages and responds once.
type Call struct {
	Request  kv.Request    // ID and Identity are filled in by the core
	Deadline time.Duration // monotonic; 0: none
	// Done is called once with the final response, which is valid until Done returns; its byte
	// slices stay valid. It never receives codes that a retry could resolve. Past the deadline the
	// code is Unavailable, or UnknownOutcome for a write that may have been applied (for a range
	// deletion, Count is then the number of keys that are certainly deleted). Done may call Start
	// and Cancel; it must not block.
	Done func(*kv.Response)

	op operation // core only
}

// operation is the progress of a call.
type operation struct {
	call     *Call
	sequence uint64 // of writes, shared by all attempts and pages
	page     leg    // the request, or the current page of a span
	ended    bool

	// Spans only; see span.go.
	start, end []byte        // the span
	fixed      hlc.Timestamp // the instant; 0: not fixed
	collecting bool
	asking     []*leg        // timestamp requests in flight, or those of lookAhead, in order
	barren     bool          // the first range was empty
	ahead      int           // number of ranges that lookAhead asks at once
	cursor     []byte        // no range at or above it was asked yet
	probing    bool          // the end of the range of the last leg in asking is unknown
	highest    hlc.Timestamp // highest timestamp of the answers so far
	deleted    uint64        // keys deleted by the pages so far
}

// begin starts a call.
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
	c.initLeg(&op.page, op, r)
	switch {
	case r.Verb.Keys() == kv.Span && bytes.Compare(op.start, op.end) >= 0:
		c.end(op, &kv.Response{Timestamp: op.fixed})
	case r.Verb == kv.VerbDeleteRange && op.fixed == 0:
		// All attempts of a range deletion must have the same instant, so it is fixed before the
		// first attempt, even if the span is within one range.
		c.collect(now, op)
	case c.beginsBare(op, r):
		op.barren = true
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
	op.ended = true
	c.drop(&op.page)
	for _, l := range op.asking {
		c.drop(l)
	}
	op.asking = nil
	c.finished = append(c.finished, finishedCall{op.call, r})
}

// giveUp ends a call that was cancelled, or whose deadline has passed.
func (c *Core) giveUp(op *operation) {
	r := &kv.Response{Code: kv.CodeUnavailable, Message: op.trouble()}
	if op.page.unsettled() || op.deleted > 0 {
		r.Code = kv.CodeUnknownOutcome
	}
	if k := op.page.waited; k != nil {
		k.window.patience.end(c.now - op.page.since)
	}
	r.MaybeApplied = op.page.sent
	r.Count = uint32(min(op.deleted, 1<<32-1))
	c.end(op, r)
}

// trouble describes the last problem of the operation, for people.
func (op *operation) trouble() string {
	if op.page.state == legWaits {
		return "it waited behind earlier requests that the node has not answered yet"
	}
	if a := op.page.attempt(op.page.drives); op.page.state == legSent && a.bytes >= 1<<20 {
		return fmt.Sprintf(
			"node %v has not answered a request of %d MiB yet: on a slow link, allow more time",
			a.node, a.bytes>>20)
	}
	if op.page.state == legSent && op.page.write() {
		// It may wait there for a transaction, or for whoever is first in line.
		return fmt.Sprintf("node %v has not answered yet: it is slow, or a transaction holds the key",
			op.page.attempt(op.page.drives).node)
	}
	if op.page.last != "" {
		return op.page.last
	}
	if g := op.page.gate; g != nil && g.probe != nil && g.probe.last != "" {
		return g.probe.last
	}
	for _, l := range op.asking {
		if l.last != "" {
			return l.last
		}
	}
	if op.page.state == legLookup {
		return "the range of the key could not be looked up in time"
	}
	return "no answer in time"
}
