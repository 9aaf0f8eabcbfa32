package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// lostAfter is how long a range must have had no leader before its calls are shed. A failover takes
// a fraction of that.
const lostAfter = 2 * time.Second

// ShedWhen makes calls to a lost range end as if their deadline had passed, while scarce returns
// true. A node uses it so that they do not hold the memory that calls to healthy ranges wait for.
// scarce must not block or call the core.
func (c *Core) ShedWhen(scarce func() bool) { c.scarce = scarce }

// outage is an unbroken series of backoffs in the search for a range's leader. It outlasts the
// range's gate, so that each further call does not hold memory for lostAfter.
type outage struct {
	first, last time.Duration // when those backoffs ended
}

// showsLeader reports whether a response ends an outage. A node that is short of memory is often
// slow enough to be suspect, but replicas name a leader only while it is live. A hint to a healthy
// node does not count, because that node's own response shows whether it serves the range.
func (c *Core) showsLeader(now time.Duration, r *kv.Response) bool {
	if r.Code == kv.CodeNotLeader {
		return r.Leader != 0 && !c.healthy(now, r.Leader)
	}
	return r.Code != kv.CodeUnavailable && r.Code != kv.CodeWrongRange
}

// shedLost is called after l's backoff. It may end l's call, and those that wait behind it.
func (c *Core) shedLost(now time.Duration, l *subrequest) {
	e, misrouted := l.entry, l.misrouted
	l.misrouted = false
	if c.scarce == nil || e == nil {
		return
	}
	if l.gate == nil && e.leader != 0 && !misrouted {
		return // the leader is only busy
	}
	// Probes back off for much less than lostAfter. During a longer gap no call was searching for
	// the leader, so the range may have had one.
	if e.outage == nil || now-e.outage.last >= lostAfter {
		e.outage = &outage{first: now}
	}
	e.outage.last = now
	if g := l.gate; g != nil && g.blamed != 0 && g.pauses == 1 {
		return // the leader has just become suspect, and the probe has yet to query the followers
	}
	if now-e.outage.first < lostAfter || !c.scarce() {
		return
	}
	var waiting []*subrequest
	if l.gate != nil {
		for f := l.gate.followers.first; f != nil; f = f.next {
			waiting = append(waiting, f)
		}
	}
	for _, f := range append(waiting, l) {
		call := f.op.call
		mayShed := sheddable(call.Request.Verb) && !call.forWatch || call.part
		if mayShed && !f.op.ended && !f.readsAhead() {
			c.giveUp(f.op)
		}
	}
}

// sheddable leaves out the steps of a two-phase commit. A commit that lacks a leader aborts by
// itself, and then waits with a timestamp request (txn_unavailable.go).
func sheddable(v kv.Verb) bool {
	switch v {
	case kv.VerbGet, kv.VerbScan, kv.VerbReadTimestamp, kv.VerbPut, kv.VerbAtomic, kv.VerbReserve,
		kv.VerbRun, kv.VerbAsk:
		return true
	}
	return false
}
