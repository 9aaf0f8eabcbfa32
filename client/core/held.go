package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// isFinal reports whether a response is conclusive regardless of the subrequest's other attempts.
//
// That is true for reads, and for applied writes, whose versions carry the write ID and so cannot
// be applied twice. It is false for a response without a committed entry (a failed comparison, a
// deletion that found nothing, a rejection) while another attempt is unanswered, because that
// attempt may still reach another leader and succeed. There are two exceptions:
//   - A version comparison failed. A key's versions only increase, so it will always fail. So does
//     the guard of a request that has ended.
//   - A page of a range deletion completed. The request only affects versions at or below its
//     timestamp, and those are already deleted.
func isFinal(l *subrequest, r *kv.Response) bool {
	if r.Code == kv.CodeUnknownOutcome || !l.inDoubt() {
		return true
	}
	switch r.Code {
	case kv.CodeOK:
		return r.Timestamp != 0 || l.req.Verb == kv.VerbDeleteRange
	case kv.CodeConflict:
		return r.RequestEnded() || comparesVersions(&l.req, r.Operation)
	default:
		return false
	}
}

// comparesVersions reports whether the failed comparison is a version comparison. operation is its
// 1-based index; if that is 0, the result is true only if all comparisons in the request compare
// versions.
func comparesVersions(r *kv.Request, operation uint32) bool {
	if r.Verb.Keys() != kv.KeysOfOps {
		return failsForever(r.Expect)
	}
	if int(operation) > len(r.Ops) {
		return true // the index refers to an entry of Checks
	}
	if operation > 0 {
		return failsForever(r.Ops[operation-1].Expect)
	}
	for i := range r.Ops {
		if e := r.Ops[i].Expect; e != kv.ExpectNothing && !failsForever(e) {
			return false
		}
	}
	return true
}

// failsForever reports whether a comparison of this kind can never succeed once it has failed.
func failsForever(e kv.Expect) bool {
	return e == kv.ExpectVersion || e == kv.ExpectUnchanged || e == kv.ExpectUnwritten
}

// hold keeps a response that is not final until the subrequest's other attempts are answered. A
// node that was only slow responds soon. If an attempt's stream breaks, or stays silent for
// AttemptTimeout, the outcome is unknown.
func (c *Core) hold(now time.Duration, l *subrequest, r *kv.Response) {
	held := *r
	l.held = &held
	if l.state == subHeld {
		return
	}
	// A queued retry must never be sent: it could apply the write after the call has failed.
	c.leaveGate(l)
	c.leaveLookup(l)
	l.state = subHeld
	c.setTimer(l, now+c.cfg.AttemptTimeout)
}

// finishHeld completes a subrequest once its held response is final, or reports an unknown outcome
// if it can never become final.
func (c *Core) finishHeld(now time.Duration, l *subrequest) {
	switch {
	case l.held == nil || l.op.ended:
	case l.open:
		c.end(l.op, &kv.Response{
			Code:    kv.CodeUnknownOutcome,
			Count:   uint32(min(l.op.deleted, 1<<32-1)),
			Message: "an earlier attempt got no response, and the retry could not determine its outcome, so the write may still be applied",
		})
	case !l.inDoubt():
		c.complete(now, l, attempt{}, l.held)
	}
}
