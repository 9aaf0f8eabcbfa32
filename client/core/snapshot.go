package core

import (
	"cmp"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Reads that span ranges.
//
// A read is strictly serializable if its snapshot was the current state at some moment during the
// call. The highest clock of all leaders does not give that. A leader with a fast clock may
// acknowledge a write above it, and one with a slow clock may then acknowledge a write below it.
//
// A round saves the nodes' stamps (stamps.go), chooses a timestamp T that is at least all of them,
// and reads or checks keys and spans at T. Each leader moves its clock to T, so the state at T is
// final. It answers quiet if its keys have not changed since its stamp. If all answers are quiet,
// the state at T was current when the stamps were saved. Any other read at T shows the same state,
// so the data may be fetched separately from the check, and later pages need no check.
//
// Otherwise the core holds the keys, which blocks their writers, and repeats the round
// (snapshot_hold.go). Only progress depends on the hold.
//
// A request without a stamp is never quiet, which is the rule until an upgrade is finalized. The
// round is then followed by a refresh of all its keys. Every leader's clock has passed T before the
// first refresh is sent, and none finds a lock or a version above T, so the state at T was current
// in between. That is a later moment than the one that a quiet answer is about, so a refresh must
// include the quiet keys.
//
// No step needs a bound on clock offsets.

// outcome is what the responses of a round have shown. Each includes the ones before it.
type outcome uint8

const (
	roundQuiet     outcome = iota
	roundUnstamped         // a request had no stamp
	roundChanged
)

// snapshot holds the state of a call that runs rounds: a kv.VerbNodeRead, or the first page of a
// scan (snapshot_scan.go).
type snapshot struct {
	core *Core
	op   *operation
	req  *kv.Request // the call's
	// checked lists the sorted keys and spans that a round checks. If it is nil, the reads are
	// checked themselves. It only grows, unless joinKeys is undone.
	checked []kv.Check

	stamps  *kv.Stamps // the caller's, or else own
	own     kv.Stamps
	at      hlc.Timestamp
	outcome outcome
	result  kv.Response
	bytes   int        // of the result's data
	large   []largeKey // see readLarge

	lookedUp []byte // the last key whose range prepare has waited for
	lookups  int
	greeted  bool
	extends  bool // the round goes on, to check more than its reads have covered
	failures int  // rounds that were not quiet
	backoff  alarm

	holding
	parts
}

func (c *Core) newSnapshot(op *operation) *snapshot {
	c.drop(&op.page)
	c.setTimer(&op.page, 0) // enforces the deadline for all parts
	s := &snapshot{core: c, op: op, req: &op.call.Request, backoff: alarm{index: notArmed}}
	op.snapshot, s.stamps = s, cmp.Or(s.req.Stamps, &s.own)
	return s
}

// beginRead starts a kv.VerbNodeRead call.
func (c *Core) beginRead(op *operation) {
	s := c.newSnapshot(op)
	if s.checksOnly() {
		s.checked, s.age = Union(s.req.Checks), s.req.Age
	}
	switch s.at = op.fixed; {
	case len(s.req.Checks) == 0:
		s.finish()
	case s.at != 0:
		s.send()
	default:
		s.prepare()
	}
}

// checksOnly reports whether the caller wants a snapshot without its data.
func (s *snapshot) checksOnly() bool {
	return s.req.Verb == kv.VerbNodeRead && s.req.Flags&kv.FlagKeysOnly != 0
}

// prepare looks up the ranges of spans, and gets a first stamp from each leader. Once the client
// has those, it starts the round at once.
func (s *snapshot) prepare() {
	c := s.core
	v := s.survey()
	switch {
	case s.req.Verb == kv.VerbScan && v.ranges > maxCheckedRanges:
		s.stop()
		s.op.snapshot = nil
		c.collect(c.now, s.op)
	case v.uncached.Key != nil:
		s.lookedUp = v.uncached.Key
		call := s.newPart(kv.Request{Verb: kv.VerbReadTimestamp, Key: s.lookedUp})
		call.lookupOnly, call.spanEnd = true, v.uncached.End
		// A busy placement driver returns only a few ranges, if a cached answer is acceptable.
		s.lookups++
		call.freshLookup = s.lookups > maxCheckedRanges/spanLookupRanges+1
		s.start(call, func(*operation, *kv.Response) {})
		s.await((*snapshot).prepare)
	case len(v.unstamped) > 0 && !s.greeted:
		s.greeted = true
		for _, key := range v.unstamped {
			s.start(s.newPart(kv.Request{Verb: kv.VerbReadTimestamp, Key: key}), s.noteTimestamp)
		}
		s.await((*snapshot).prepare)
	case s.extends:
		s.extends = false
		s.check()
		s.await((*snapshot).endRound)
	case s.age != 0 && !canary.On(canary.SnapshotNeverHolds):
		s.hold()
	default:
		s.round()
	}
}

// noteTimestamp leaves errors to the round, unless that would have no timestamp.
func (s *snapshot) noteTimestamp(_ *operation, r *kv.Response) {
	if r.Code == kv.CodeOK {
		s.core.Stamp(s.core.now, r.Timestamp)
	} else if s.core.stamp == 0 {
		s.fail(r)
	}
}

// round runs one round.
func (s *snapshot) round() {
	s.core.saveStamps(s.stamps)
	s.at = s.core.roundTimestamp(s.lead)
	s.send()
}

func (s *snapshot) send() {
	s.outcome = roundQuiet
	s.check()
	s.read()
}

// check adds the requests for s.checked to the step.
func (s *snapshot) check() {
	switch {
	case s.checked == nil:
	case len(*s.stamps) == 0:
		s.outcome = roundUnstamped
		s.refresh(s.checked) // moves the clocks, with one request per range
	default:
		s.fetch(s.checked, kv.FlagKeysOnly)
	}
}

// read fetches the data at the round's timestamp.
func (s *snapshot) read() {
	s.result, s.bytes = kv.Response{}, 0
	switch {
	case s.stopped, s.checksOnly():
	case s.req.Verb == kv.VerbScan:
		s.readPage(s.op.page.req)
	default:
		s.result.Rows = make([]kv.KeyValue, len(s.req.Checks))
		s.fetch(s.req.Checks, 0)
	}
	s.await((*snapshot).endRound)
}

// readStamps returns the stamps for the requests that fetch data, or nil.
func (s *snapshot) readStamps() *kv.Stamps {
	if s.checked != nil {
		return nil
	}
	return s.stamps
}

// note adds the response to a part with stamps to the round's outcome.
func (s *snapshot) note(part *operation, quiet bool) {
	switch {
	case quiet, part.call.Request.Stamps == nil:
	case part.unstamped:
		s.outcome = max(s.outcome, roundUnstamped)
	default:
		s.outcome = roundChanged
	}
}

func (s *snapshot) endRound() {
	trusts := canary.On(canary.SnapshotUnchecked) ||
		len(s.held) > 0 && canary.On(canary.SnapshotTrustsHold)
	switch {
	case len(s.large) > 0:
		s.readLarge()
	case !s.op.needsCurrent(): // the caller decides what follows
		s.finish()
	case s.req.Verb == kv.VerbScan && !s.coversPage():
		s.extends = s.checked == nil && s.outcome != roundChanged
		s.repeat()
	case s.outcome == roundQuiet:
		if s.isHold() {
			s.held = nil // the checks have released them
		}
		s.finish()
	case trusts:
		s.outcome = roundQuiet
		s.finish()
	case s.outcome == roundUnstamped:
		s.validate()
	default:
		s.repeat()
	}
}

// needed returns the keys and spans on which the result depends.
func (s *snapshot) needed() []kv.Check {
	switch {
	case s.req.Verb == kv.VerbScan:
		return []kv.Check{s.pageSpan()}
	case s.checked != nil:
		return s.checked
	}
	return Union(s.req.Checks)
}

// validate refreshes everything that is needed. REQUIRES: its leaders have served reads at s.at.
func (s *snapshot) validate() {
	s.outcome = roundQuiet
	s.refresh(s.needed())
	s.await(func(s *snapshot) {
		if s.outcome == roundQuiet {
			s.finish()
		} else {
			s.repeat()
		}
	})
}

// Limits of the backoff between held rounds.
const minRoundBackoff, maxRoundBackoff = time.Millisecond, 64 * time.Millisecond

// repeat starts another round, which checks all that this one has needed.
func (s *snapshot) repeat() {
	if s.req.Verb == kv.VerbScan {
		s.checked = []kv.Check{s.spanToCheck()}
	} else {
		s.checked = s.needed()
	}
	s.retry()
}

func (s *snapshot) retry() {
	c := s.core
	s.noteFailedHold()
	s.release()
	if s.outcome == roundChanged {
		s.failures++
		// A brief reservation can deadlock with transactions until it expires, so it waits longer.
		if c.quietReads() || s.failures > 1 {
			s.age = cmp.Or(s.age, c.stamp)
		}
		if canary.On(canary.SnapshotAgeRenewed) {
			s.age = c.stamp
		}
	}
	if s.joinKeys(); s.failures <= 2 {
		s.prepare()
		return
	}
	c.nextOrder++
	since := c.now
	s.backoff.order, s.backoff.run = c.nextOrder, func(now time.Duration) {
		s.op.call.Trace.AddWait(WaitBackoff, since, now)
		s.prepare()
	}
	pause := min(minRoundBackoff<<min(s.failures-3, 16), maxRoundBackoff)
	c.timers.arm(&s.backoff, c.now+c.jitter(pause))
}

func (s *snapshot) finish() {
	r := &s.result
	r.Timestamp, r.Quiet = s.at, s.outcome == roundQuiet
	if s.req.Verb == kv.VerbScan {
		// The reads alone do not check the ranges that a delimiter has let them pass.
		r.Ahead.Current = !s.reachedLimit() && (s.req.Delimiter == nil || s.checked != nil)
	}
	s.core.end(s.op, r)
}

func (s *snapshot) fail(r *kv.Response) { s.core.end(s.op, new(*r)) }
