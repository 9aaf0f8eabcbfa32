package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// retryWithFreshFloor resends a write that was rejected only because its floor is below the GC
// threshold, and reports whether it did.
//
// The threshold usually lags the current time by far more than StampMaxAge, but it can overtake
// even a recent floor. A full restore and a recovery raise it to the present, compactions advance
// that of a keyspace, and a new keyspace inherits the threshold of the range it was split from.
//
// The leader then cannot tell whether an earlier attempt was applied, but the client can: the
// leader did not run this attempt, and if all others were rejected too, the write has had no effect
// and never will. The frame with the rejection carried a stamp above the threshold, which becomes
// the new floor. A write ID that the caller chose may have been used before, so it is not replaced.
func (c *Core) retryWithFreshFloor(now time.Duration, l *subrequest, r *kv.Response) bool {
	ownIdentity := l.op.call.Request.Identity.Client == 0
	renews := l.req.Verb == kv.VerbRun || c.cfg.RenewFloors && l.write()
	if r.Code != kv.CodeUnknownOutcome || !renews || !ownIdentity ||
		l.inDoubt() || l.held != nil || c.stamp <= l.req.Identity.Floor {
		return false
	}
	l.renew()
	if l.current(r.ID) { // otherwise a later attempt has already scheduled the retry
		c.again(now, l)
	}
	return true
}
