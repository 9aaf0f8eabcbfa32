package core

import (
	"bytes"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// A hold blocks the writers of keys until the next round has checked them. It goes to all leaders
// at once, and its response brings a stamp that is above every write in its way. Holds and writes
// are ordered by age, so they cannot deadlock. The age is the same in every attempt, so that a
// reader eventually becomes the oldest.
//
// A node ends a hold that lasts longer than a nearby client needs. A distant client therefore asks
// a node to run the rounds (kv.VerbChooseSnapshot), and reads at the snapshot that it returns.
//
// Until an upgrade is finalized, a brief reservation takes the place of a hold. If the node is of
// the previous release too, a distant client uses ordinary reservations, which need the permission
// to write. Transactions reserve in key order, and so does a reader if it has the time.

const (
	// A node keeps a hold for holdTime, plus holdTrips round trips to its peers. The client may
	// use clientTrips of those, and the others are for the writes and locks in flight.
	holdTime, holdTrips, clientTrips = 100 * time.Millisecond, 8, 4
	// maxSlowHolds is how many held rounds may outlast their holds and fail before the client
	// counts as distant.
	maxSlowHolds = 3
	// maxExactHolds is how many held rounds may fail before expiries are suspected.
	maxExactHolds = 2
	// maxLead limits how far a round moves the clocks ahead.
	maxLead = 250 * time.Millisecond
	// maxChooseBytes limits the keys of a kv.VerbChooseSnapshot request, besides its overhead.
	maxChooseBytes = 4 << 20
)

// holding holds the state of a snapshot's holds.
type holding struct {
	age                    hlc.Timestamp // not 0 once rounds are held
	ticket                 uint64
	held                   [][]byte      // the key of each request that is still to be released
	heldSince              time.Duration // when those were sent
	failedHolds, slowHolds int
	lead                   time.Duration // see noteFailedHold
	noProxy                bool          // a node has refused to run the rounds
	reserves               bool          // the last hold was an ordinary reservation
	unjoined               []kv.Check    // see joinKeys
	joinRefused            bool
}

// SetNodeRoundTrip sets the source of the longest round-trip time between nodes. It must not block.
func (c *Core) SetNodeRoundTrip(get func() time.Duration) { c.nodeRTT = get }

func (c *Core) nodeRoundTrip() time.Duration {
	if c.nodeRTT == nil {
		return 0
	}
	return c.nodeRTT()
}

// isHold reports whether the snapshot's reservations are ordered by age, and end with its checks.
func (s *snapshot) isHold() bool { return len(*s.stamps) > 0 && !s.reserves }

// distant reports whether a hold might expire before its round. The margin is wide, because a node
// takes no more of the client's round trips, and delays writers less. A call with kv.FlagBrief is a
// node's, on behalf of a distant client.
func (s *snapshot) distant() bool {
	c := s.core
	far := c.RoundTrip() > holdTime/2+clientTrips*c.nodeRoundTrip()
	return (far || s.slowHolds >= maxSlowHolds) && s.req.Flags&kv.FlagBrief == 0
}

// noteFailedHold is called after a round that was not quiet.
//
// No hold stops an expiry, so steady expiries would fail every round. The next checks therefore
// ignore them (checkFlags). The previous release cannot, so the round's timestamp runs ahead by the
// time that it takes, and includes those expiries.
func (s *snapshot) noteFailedHold() {
	if len(s.held) == 0 {
		return
	}
	took := s.core.now - s.heldSince
	if s.failedHolds++; took > holdTime+holdTrips*s.core.nodeRoundTrip() {
		s.slowHolds++
	}
	if s.failedHolds > maxExactHolds && !s.core.quietReads() {
		s.lead = min(2*took+time.Millisecond, maxLead)
	}
}

// joinKeys replaces very many keys with one span in each range, once rounds keep failing. A node
// limits the keys that are held, and their checks could outlast the hold. If the user may not read
// the spans, it restores the keys. A node cannot tell that for a distant client, so it joins none.
func (s *snapshot) joinKeys() {
	switch {
	case s.joinRefused && s.unjoined != nil:
		s.checked, s.unjoined, s.noProxy = s.unjoined, nil, false
	case s.joinRefused, s.unjoined != nil, s.req.Flags&kv.FlagBrief != 0:
	case s.failures > 1 && len(s.checked) > kv.MaxHoldChecks:
		var last *entry
		s.unjoined, s.checked = s.checked, nil
		s.core.cut(s.unjoined, func(_ int, e *entry, piece kv.Check) bool {
			if e != nil && e == last {
				s.checked[len(s.checked)-1].End = EndOf(piece)
			} else {
				s.checked, last = append(s.checked, piece), e
			}
			return true
		})
	}
}

// checkFlags returns the flags of a request that checks keys or spans.
func (s *snapshot) checkFlags() uint8 {
	if s.failedHolds >= maxExactHolds {
		return kv.FlagIgnoreExpiry
	}
	return 0
}

// hold holds what the next round checks, and then runs it.
func (s *snapshot) hold() {
	c := s.core
	if s.distant() && !s.noProxy {
		s.askProxy()
		return
	}
	if s.ticket == 0 {
		s.ticket = c.cfg.Random() | 1
	}
	s.reserves, s.heldSince = s.distant(), c.now
	groups, lasts := s.holdGroups(s.checked), holdTime
	if s.reserves {
		lasts = kv.MaxTurn
	}
	ordered := (s.reserves || !c.quietReads()) && time.Duration(len(groups))*c.RoundTrip() < lasts/2
	s.sendHolds(groups, ordered)
	s.await((*snapshot).round)
}

// holdGroups divides sorted keys and spans into requests.
func (s *snapshot) holdGroups(checks []kv.Check) (groups [][]kv.Check) {
	limit := kv.MaxHoldChecks
	if s.reserves || !s.core.quietReads() {
		limit = maxReservedSpans
	}
	var last *entry
	size := 0
	s.core.cut(checks, func(_ int, e *entry, piece kv.Check) bool {
		n := len(groups) - 1
		if n < 0 || e != last || len(groups[n]) == limit || size >= maxCheckBytes {
			groups, n, size = append(groups, nil), n+1, 0
		}
		groups[n], last = append(groups[n], piece), e
		size += len(piece.Key) + len(piece.End)
		return true
	})
	return groups
}

// sendHolds ignores refusals. The round may succeed anyway, and it reports lasting errors.
func (s *snapshot) sendHolds(groups [][]kv.Check, ordered bool) {
	var later [][]kv.Check
	if ordered && len(groups) > 1 {
		groups, later = groups[:1], groups[1:]
	}
	for _, group := range groups {
		call := s.newPart(kv.Request{
			Verb: kv.VerbReserve, Key: group[0].Key, Checks: group, Ticket: s.ticket,
			Flags: kv.FlagBrief,
		})
		r := &call.Request
		if s.reserves {
			r.Flags, r.Limit = 0, kv.TTLLimit(kv.MaxTurn)
		} else if s.core.quietReads() {
			r.Age = s.age
		}
		if r.Age == 0 {
			r.Value = bytes.Repeat([]byte{kv.ReserveShared}, len(group))
		}
		s.held = append(s.held, r.Key)
		s.start(call, func(_ *operation, r *kv.Response) {
			var rest [][]kv.Check
			if r.Code == kv.CodeOK && r.More { // the range has split
				s.core.distrust(group[0].Key, r.ResumeKey)
				rest = s.holdGroups(Beyond(group, r.ResumeKey))
			}
			s.sendHolds(slices.Concat(rest, later), ordered)
		})
	}
}

// release ends the holds. One that expires would make its range refuse others for a while.
func (s *snapshot) release() {
	c := s.core
	for _, key := range s.held {
		c.begin(c.now, &Call{
			Request: kv.Request{
				Verb: kv.VerbReserve, Key: key, Ticket: s.ticket, Flags: kv.FlagDone,
			},
			Deadline: c.now + releaseTimeout, Done: func(*kv.Response) {},
		})
	}
	s.held = nil
}

// askProxy lets a node run the rounds. Its snapshot was current at a moment between the request and
// the response, so it follows the stamps that are saved here.
func (s *snapshot) askProxy() {
	c, size := s.core, 0
	for _, check := range s.checked {
		size += rowBytes + len(check.Key) + len(check.End)
	}
	r := kv.Request{Verb: kv.VerbChooseSnapshot, Key: s.checked[0].Key, Checks: s.checked}
	if size > maxChooseBytes {
		r.Checks = (&Commit{Reads: s.checked}).Footprint()
	}
	r.Timestamp = s.age // the previous release refuses a stream with the field Age
	c.saveStamps(s.stamps)
	s.start(s.newPart(r), func(_ *operation, r *kv.Response) {
		if s.outcome = roundChanged; r.Code == kv.CodeOK {
			s.outcome, s.at = roundQuiet, r.Timestamp
			c.Stamp(c.now, s.at)
		}
		s.noProxy = r.Code != kv.CodeOK && r.Code != kv.CodeLocked
	})
	s.await(func(s *snapshot) {
		if s.outcome == roundQuiet {
			s.read()
		} else {
			s.retry()
		}
	})
}
