package core

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A snapshot proceeds in steps. Each step starts ordinary calls, its parts, and continues when all
// have ended. The parts do the routing and the retries.

const (
	// maxSpareCalls limits the calls that the core keeps for reuse, because they are large.
	maxSpareCalls = 256
	// maxCheckBytes limits the keys in one request.
	maxCheckBytes = 256 << 10
)

// parts holds the calls of a snapshot's current step.
type parts struct {
	calls   []*Call
	inline  [4]*Call
	commit  *Commit // a refresh in progress
	pending int
	next    func(*snapshot) // set once all parts have been started
	stopped bool            // the snapshot's call has ended, and may have been reused
}

// newPart returns a call on behalf of the snapshot's caller.
func (s *snapshot) newPart(r kv.Request) (call *Call) {
	c := s.core
	if n := len(c.spareCalls) - 1; n >= 0 {
		call, c.spareCalls = c.spareCalls[n], c.spareCalls[:n]
	} else {
		call = new(Call)
	}
	call.Request, call.part, call.Trace = r, true, s.op.call.Trace
	call.Request.Epoch = s.req.Epoch
	call.Request.SetUser(string(s.req.User()))
	return call
}

// start adds a part to the step. done may start further ones.
func (s *snapshot) start(call *Call, done func(*operation, *kv.Response)) {
	if s.stopped {
		return
	}
	if s.calls == nil {
		s.calls = s.inline[:0]
	}
	s.calls, s.pending = append(s.calls, call), s.pending+1
	call.Done = func(r *kv.Response) {
		if !s.stopped {
			done(&call.op, r)
			s.partEnded()
		}
	}
	s.core.begin(s.core.now, call)
}

// refresh adds the validation of sorted keys and spans to the step.
func (s *snapshot) refresh(reads []kv.Check) {
	s.pending++
	s.commit = &Commit{Since: s.at, Reads: reads, Done: func(r *kv.Response) {
		if s.commit = nil; !s.stopped {
			s.noteRefusal(r)
			s.partEnded()
		}
	}}
	s.commit.Trace = s.op.call.Trace
	s.core.nested = true
	s.core.Commit(s.core.now, s.commit)
	s.core.nested = false
}

// noteRefusal handles the code of a refresh.
func (s *snapshot) noteRefusal(r *kv.Response) {
	switch {
	case r.Code == kv.CodeOK:
	case r.Code == kv.CodeConflict, r.Code == kv.CodeLocked:
		s.outcome = roundChanged
	case s.unjoined != nil && (r.Code == kv.CodeDenied || r.Code == kv.CodeInvalid):
		s.outcome, s.joinRefused = roundChanged, true
	default:
		s.fail(r)
	}
}

func (s *snapshot) partEnded() {
	if s.pending--; s.next != nil {
		s.await(s.next)
	}
	s.core.finish(s.core.now)
}

// await ends the step, and calls next when its parts have ended.
func (s *snapshot) await(next func(*snapshot)) {
	if s.next = next; s.pending > 0 || s.stopped {
		return
	}
	c := s.core
	for _, call := range s.calls[:min(len(s.calls), maxSpareCalls-len(c.spareCalls))] {
		*call = Call{}
		c.spareCalls = append(c.spareCalls, call)
	}
	s.calls, s.next = nil, nil
	next(s)
}

// stop ends everything that the snapshot has started.
func (s *snapshot) stop() {
	c := s.core
	s.stopped = true
	c.timers.disarm(&s.backoff)
	for _, call := range s.calls {
		switch {
		case call.op.ended:
		case s.op.gaveUp:
			c.giveUp(&call.op)
		default:
			c.end(&call.op, &kv.Response{})
		}
	}
	if s.commit != nil {
		s.commit.m.giveUp()
	}
	s.release()
}

// lastProblem describes what the snapshot is waiting for.
func (s *snapshot) lastProblem() string {
	for _, call := range s.calls {
		if problem := call.op.lastProblem(); !call.op.ended && problem != noResponse {
			return problem
		}
	}
	if s.failures > 0 {
		return "the keys were written during every attempt to read them"
	}
	return noResponse
}

// cut visits the pieces of keys and spans that lie in one range each, until visit returns false. i
// is the index of the key or span. e is nil for all that follows a position without a usable range.
func (c *Core) cut(checks []kv.Check, visit func(i int, e *entry, piece kv.Check) bool) {
	var e *entry
	for i, rest := range checks {
		for more := true; more; {
			if e == nil || !e.holdsKey(rest.Key) {
				if e = c.cache.find(rest.Key, false); e != nil && e.suspect {
					e = nil
				}
			}
			piece := rest
			if more = e != nil && bytes.Compare(rest.End, e.end()) > 0; more {
				piece.End, rest.Key = e.end(), e.end()
			}
			if !visit(i, e, piece) {
				return
			}
		}
	}
}

// leaderOf returns the healthy node that is known to lead a range, or 0.
func (c *Core) leaderOf(e *entry) ids.NodeID {
	if e == nil || e.gate != nil || !c.healthy(c.now, e.leader) {
		return 0
	}
	return e.leader
}

// survey is what the client lacks for a round.
type survey struct {
	ranges    int      // the cached ones, up to just above maxCheckedRanges for a scan
	uncached  kv.Check // a piece whose lookup is worth waiting for
	unstamped [][]byte // a key of each leader that has no recent stamp
}

func (s *snapshot) survey() (v survey) {
	c, checks := s.core, s.checked
	if checks == nil {
		checks = s.req.Checks
	}
	var last *entry
	var nodes []ids.NodeID
	c.cut(checks, func(i int, e *entry, piece kv.Check) bool {
		// Other keys look up their ranges concurrently, in the round.
		if e == nil && (i == 0 || len(piece.End) > 0) && bytes.Compare(piece.Key, s.lookedUp) > 0 {
			v.uncached = piece
			return false
		}
		if e == nil || e == last {
			return true
		}
		if n := e.leader; n != 0 && c.stamps.Of(n) == 0 && !slices.Contains(nodes, n) {
			nodes, v.unstamped = append(nodes, n), append(v.unstamped, piece.Key)
		}
		last, v.ranges = e, v.ranges+1
		return s.req.Verb != kv.VerbScan || v.ranges <= maxCheckedRanges
	})
	if len(v.unstamped) == 0 && c.needsStamp(c.now) {
		v.unstamped = [][]byte{s.req.Key}
	}
	return v
}
