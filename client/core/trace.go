package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Wait is a reason for which a call makes no progress.
type Wait uint8

// The reasons; client.Waits describes them.
const (
	notWaiting Wait = iota
	WaitLookup
	WaitLeader
	WaitAdmission
	WaitLocks
	WaitBackoff
	waitKinds
)

// Trace sums up the requests and waits of the calls and commits that refer to it. It never affects
// them. Like the core, it is not safe for concurrent use.
type Trace struct {
	Parent *Trace // if set, it includes everything that this trace records

	Requests int // sent to nodes, including retries
	Retries  int // requests that repeated an earlier one
	MaxSends int // how often the most repeated request was sent
	// Blocked is the internal key of the last request for a single key that has waited for a lock.
	Blocked []byte

	waits *[waitKinds]waitTime // nil until the first wait
}

// Waited returns the time during which at least one request was waiting for the given reason.
func (t *Trace) Waited(w Wait) time.Duration {
	if t.waits == nil {
		return 0
	}
	return t.waits[w].total
}

// AddWait records a wait that has just ended. t may be nil.
func (t *Trace) AddWait(w Wait, from, to time.Duration) {
	for ; t != nil && w != notWaiting && from < to; t = t.Parent {
		if t.waits == nil {
			t.waits = new([waitKinds]waitTime)
		}
		t.waits[w].add(from, to)
	}
}

// maxIntervals limits the waits that a waitTime remembers, because a watch can run for ever. A wait
// that overlaps more than that many separate ones is counted only from the last forgotten one.
const maxIntervals = 32

// waitTime is the length of a union of intervals, which are added as they end. A sum would count
// one election a thousand times for a batch of a thousand keys.
type waitTime struct {
	total     time.Duration
	recent    []interval // sorted and disjoint
	forgotten time.Duration
}

type interval struct{ from, to time.Duration }

func (w *waitTime) add(from, to time.Duration) {
	from = max(from, w.forgotten)
	for n := len(w.recent); n > 0 && w.recent[n-1].to >= from; n-- {
		last := w.recent[n-1]
		from, to = min(from, last.from), max(to, last.to)
		w.total, w.recent = w.total-(last.to-last.from), w.recent[:n-1]
	}
	if len(w.recent) == maxIntervals {
		w.forgotten, w.recent = w.recent[0].to, w.recent[1:]
	}
	if from < to {
		w.total, w.recent = w.total+to-from, append(w.recent, interval{from, to})
	}
}

// traced is the state of a subrequest whose call has a Trace.
type traced struct {
	waitSince time.Duration // when its current state began; 0 if it is idle
	sends     int32         // since the last response that was not retried
	wait      Wait          // what that state waits for
	refusal   Wait          // what the last response has told it to wait for
}

// traceState ends the wait of a subrequest's last state, and begins that of its current one.
// Core.setTimer calls it, because every state sets the timer.
func (c *Core) traceState(l *subrequest) {
	if l.op.call.Trace == nil {
		return
	}
	c.traceIdle(l)
	l.waitSince, l.wait = c.now, l.waitsFor()
}

// traceIdle ends a subrequest's wait.
func (c *Core) traceIdle(l *subrequest) {
	if l.waitSince == 0 {
		return
	}
	// Only now is it known that an attempt has not found the leader: if it had, there would be no
	// gate. That includes the time until a silent leader became suspect.
	if l.gate != nil && l.wait == notWaiting {
		l.wait = WaitLeader
	}
	l.op.call.Trace.AddWait(l.wait, l.waitSince, c.now)
	l.waitSince = 0
}

func (l *subrequest) waitsFor() Wait {
	switch {
	case l.state == subLookup:
		return WaitLookup
	case l.state == subFollows, l.state == subPaused && l.gate != nil:
		return WaitLeader
	case l.state == subPaused && l.refusal != notWaiting:
		return l.refusal
	case l.state == subPaused:
		return WaitBackoff
	case l.req.Verb == kv.VerbReserve && l.gate == nil && l.state != subIdle:
		return WaitLocks
	case l.state == subWaits && l.req.Verb != kv.VerbCollectClocks:
		return WaitAdmission
	}
	return notWaiting
}

// traceSend counts an attempt.
func (l *subrequest) traceSend() {
	l.sends++
	l.refusal = notWaiting
	for t := l.op.call.Trace; t != nil; t = t.Parent {
		t.Requests++
		if t.MaxSends = max(t.MaxSends, int(l.sends)); l.sends > 1 {
			t.Retries++
		}
	}
}

// traceResponse records the waits that a response reports, and what it means for the next state.
func (c *Core) traceResponse(l *subrequest, a *attempt, r *kv.Response) {
	t := l.op.call.Trace
	if t == nil || a.ping {
		return
	}
	switch {
	case r.Code == kv.CodeOK:
		l.sends = 0 // the subrequest may go on to another page
	case r.Code == kv.CodeLocked, r.Code == kv.CodeOverloaded && r.Waits.LockMicros > 0:
		l.refusal = WaitLocks
	case r.Code == kv.CodeOverloaded:
		l.refusal = WaitAdmission
	}
	// The node does not say when it waited, so this assumes that it was just before the response.
	since := func(micros uint32) time.Duration {
		return max(c.now-time.Duration(micros)*time.Microsecond, a.at)
	}
	t.AddWait(WaitAdmission, since(r.Waits.QueueMicros), c.now)
	t.AddWait(WaitLocks, since(r.Waits.LockMicros), c.now)
	if req := &l.req; r.Waits.LockMicros > 0 && len(req.End) == 0 &&
		len(req.Ops)+len(req.Checks) <= 1 {
		for ; t != nil; t = t.Parent {
			t.Blocked = append(t.Blocked[:0], req.Key...)
		}
	}
}
