package dormant

import (
	"errors"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// maxCompared is the number of marks at which a request takes no further waiter. It bounds how
	// long the peer holds its lock.
	maxCompared = 8192
	// maxLoadLog is how many loads a node can list. A peer that polls less often compares again.
	maxLoadLog = 1 << 16
)

// loadLog lists the latest ranges whose marks were removed.
type loadLog struct {
	ring     []ids.RangeID
	position uint64 // how many there have been
}

func (l *loadLog) add(id ids.RangeID) {
	if len(l.ring) < maxLoadLog {
		l.ring = append(l.ring, id)
	} else {
		l.ring[l.position%maxLoadLog] = id
	}
	l.position++
}

// since returns the loads after a position. ok is false if some have been dropped.
func (l *loadLog) since(position uint64) (loaded []uint64, ok bool) {
	if position > l.position || l.position-position > uint64(len(l.ring)) {
		return nil, false
	}
	for ; position < l.position; position++ {
		loaded = append(loaded, uint64(l.ring[position%maxLoadLog]))
	}
	return loaded, true
}

// Answer serves another node's comparison.
func (s *Set) Answer(r *metapb.CompareMarksRequest) (*metapb.CompareMarksReply, error) {
	if len(r.GetRangeIds()) != len(r.GetTerms()) {
		return nil, errors.New("compare marks: the request needs one term for each range")
	}
	// Advance the clock first. A mark that is removed after the reply then leads only to votes that
	// are stamped above the timestamp.
	if err := s.cfg.Clock.Update(hlc.Timestamp(r.GetTimestamp())); err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	reply := &metapb.CompareMarksReply{
		Incarnation: uint64(s.cfg.Incarnation), Position: s.loads.position, ResetAll: true,
		Same: make([]bool, len(r.GetRangeIds())),
	}
	if r.GetIncarnation() == reply.Incarnation {
		loaded, ok := s.loads.since(r.GetPosition())
		reply.Loaded, reply.ResetAll = loaded, !ok
	}
	for i, id := range r.GetRangeIds() {
		e := s.byID[ids.RangeID(id)]
		reply.Same[i] = e != nil && uint64(e.Mark.Header().Term) == r.Terms[i]
	}
	return reply, nil
}

// peer is what this node knows about the marks of another.
type peer struct {
	node                  ids.NodeID
	incarnation, position uint64        // of its last reply
	through               hlc.Timestamp // the timestamp of the request that it answered last
	lapsedAt              uint32        // Set.lapses when its agreements last lapsed
	failing               bool          // the last request failed
	shared                int           // the sets of voters that include it

	// Only one request is in flight, so the replies are applied in order.
	asking bool
	queue  []*waiter
}

func (s *Set) peer(n ids.NodeID) *peer {
	i := slices.IndexFunc(s.peers, func(p *peer) bool { return p.node == n })
	if i < 0 {
		i, s.peers = len(s.peers), append(s.peers, &peer{node: n})
	}
	return s.peers[i]
}

// agreeing returns the bits of e.agreed that still count. REQUIRES: e is in the set.
func (e *Entry) agreeing() uint16 {
	bits := e.agreed
	for i, p := range e.voters.peers {
		if p.lapsedAt > e.agreedAt {
			bits &^= 1 << i
		}
	}
	return bits
}

// bit returns a peer's bit, or 0 if it is not a voter.
func (v *voters) bit(p *peer) uint16 {
	if i := slices.Index(v.peers, p); i >= 0 {
		return 1 << i
	}
	return 0
}

// confirmedAt returns the highest timestamp at which a majority has confirmed the marks to which
// these peers agree, or 0 if they are too few.
func (v *voters) confirmedAt(agreeing uint16) hlc.Timestamp {
	if v.needed() == 0 || canary.On(canary.DormantReadAsksNobody) {
		return hlc.MaxTimestamp
	}
	var room [MaxVoters]hlc.Timestamp
	through := room[:0]
	for i, p := range v.peers {
		if agreeing&(1<<i) != 0 {
			through = append(through, p.through)
		}
	}
	if len(through) < v.needed() {
		return 0
	}
	slices.Sort(through)
	return through[len(through)-v.needed()]
}

// Outcome is the result of confirming one mark.
type Outcome uint8

const (
	// Confirmed means that the replica has all versions at or below the timestamp.
	Confirmed Outcome = iota
	// Disputed means that this node, or a voter that has answered, does not hold the mark. Only an
	// election can tell what the range contains.
	Disputed
	// Unreachable means that too few voters have answered.
	Unreachable
)

// waiter is a confirmation in progress.
type waiter struct {
	entries  []*Entry
	ts       hlc.Timestamp
	thorough bool    // wait for all live voters, even after a majority has answered
	pending  []*peer // those that have yet to answer
	answered []*peer
	// recompare is set once an agreement that it relied on has lapsed. Further requests then
	// include all its marks.
	recompare bool
	// finish runs under the lock, and returns what must run after it. It is nil once it has run.
	finish func(outcomes []Outcome) func()
}

// Confirm finds out whether the marks are confirmed at ts. It calls done once, on any goroutine and
// possibly before it returns. REQUIRES: the clock has been advanced to ts.
func (s *Set) Confirm(entries []*Entry, ts hlc.Timestamp, done func([]Outcome)) {
	s.await(&waiter{entries: entries, ts: ts, finish: func(outcomes []Outcome) func() {
		return func() { done(outcomes) }
	}})
}

func (s *Set) await(w *waiter) {
	s.mu.Lock()
	if w.thorough || !w.confirmed() {
		var last *voters
		for _, e := range w.entries {
			if e.voters == nil || e.voters == last {
				continue
			}
			last = e.voters
			for _, p := range last.peers {
				if !slices.Contains(w.pending, p) {
					w.pending, p.queue = append(w.pending, p), append(p.queue, w)
				}
			}
		}
	}
	after := s.check(w, nil)
	for _, p := range w.pending {
		after = s.poll(p, after)
	}
	s.mu.Unlock()
	after.run()
}

func (w *waiter) confirmed() bool {
	return !slices.ContainsFunc(w.entries, func(e *Entry) bool { return w.outcome(e) != Confirmed })
}

func (w *waiter) outcome(e *Entry) Outcome {
	if e.voters == nil {
		return Disputed
	}
	agreeing := e.agreeing()
	if e.voters.confirmedAt(agreeing) >= w.ts {
		return Confirmed
	}
	for _, p := range w.answered {
		if e.voters.bit(p)&^agreeing != 0 {
			return Disputed
		}
	}
	return Unreachable
}

// check finishes a waiter if there is nothing more to wait for. It waits for a node that seems dead
// only if it has no other hope, because that node may just have lost its support.
func (s *Set) check(w *waiter, after callbacks) callbacks {
	if w.finish == nil {
		return after
	}
	live := slices.ContainsFunc(w.pending, func(p *peer) bool { return s.cfg.Live(p.node) })
	if live && (w.thorough || !w.confirmed()) {
		return after
	}
	outcomes := make([]Outcome, len(w.entries))
	for i, e := range w.entries {
		outcomes[i] = w.outcome(e)
	}
	if len(w.pending) > 0 && slices.Contains(outcomes, Unreachable) {
		return after
	}
	after = append(after, w.finish(outcomes))
	w.finish, w.entries = nil, nil
	return after
}

// served is a waiter in a request. relies is set if the request omits marks to which the peer has
// agreed before.
type served struct {
	*waiter
	relies bool
}

// poll prepares a request to a peer for its queued waiters, unless one is in flight.
func (s *Set) poll(p *peer, after callbacks) callbacks {
	if p.asking {
		return after
	}
	p.asking = true
	r := &metapb.CompareMarksRequest{
		Timestamp: uint64(s.cfg.Clock.Peek()), Incarnation: p.incarnation, Position: p.position,
		FromNode: uint64(s.cfg.Self),
	}
	var compared []*Entry
	var waiters []served
	n := 0
	for ; n < len(p.queue) && len(compared) < maxCompared; n++ {
		w := served{waiter: p.queue[n]}
		for _, e := range w.entries {
			switch {
			case e.voters == nil || e.voters.bit(p) == 0:
			case e.voters.bit(p)&e.agreeing() != 0 && !w.recompare:
				w.relies = true
			default:
				h := e.Mark.Header()
				r.RangeIds = append(r.RangeIds, uint64(h.Range))
				r.Terms, compared = append(r.Terms, uint64(h.Term)), append(compared, e)
			}
		}
		waiters = append(waiters, w)
	}
	p.queue = slices.Delete(p.queue, 0, n)
	return append(after, func() {
		s.cfg.Compare(p.node, r, func(reply *metapb.CompareMarksReply, err error) {
			if err != nil || len(reply.GetSame()) != len(compared) {
				reply = nil
			}
			s.replied(p, hlc.Timestamp(r.Timestamp), compared, waiters, reply)
		})
	})
}

// replied handles the end of a request. reply is nil if it has failed.
func (s *Set) replied(
	p *peer, ts hlc.Timestamp, compared []*Entry, waiters []served,
	reply *metapb.CompareMarksReply,
) {
	s.mu.Lock()
	var after callbacks
	if reply != nil {
		after = s.apply(p, ts, compared, reply)
	} else { // also if it was failing already: a follower may have started since
		p.failing = true
		after = s.endStalled()
	}
	for _, w := range waiters {
		if w.relies && reply.GetResetAll() && w.finish != nil {
			// The reply says nothing about the omitted marks, so it does not dispute them.
			w.recompare, p.queue = true, append(p.queue, w.waiter)
			continue
		}
		w.pending = slices.DeleteFunc(w.pending, func(o *peer) bool { return o == p })
		if reply != nil {
			w.answered = append(w.answered, p)
		}
		after = s.check(w.waiter, after)
	}
	if p.asking = false; len(p.queue) > 0 {
		after = s.poll(p, after)
	}
	s.mu.Unlock()
	after.run()
}

// apply records a reply to a request with timestamp ts. It withdraws agreements before it advances
// p.through, and all under one lock, so that no agreement outlives the peer's mark.
func (s *Set) apply(
	p *peer, ts hlc.Timestamp, compared []*Entry, reply *metapb.CompareMarksReply,
) (after callbacks) {
	p.failing = false
	if reply.GetResetAll() {
		s.lapses++
		p.lapsedAt = s.lapses
		after = s.withdraw(p, nil, after)
	}
	for _, id := range reply.GetLoaded() {
		if e := s.byID[ids.RangeID(id)]; e != nil {
			e.agreed &^= e.voters.bit(p)
			after = s.withdraw(p, e, after)
		}
	}
	for i, e := range compared {
		if reply.Same[i] && e.voters != nil {
			e.agreed, e.agreedAt = e.agreeing()|e.voters.bit(p), s.lapses
		}
	}
	p.incarnation, p.position, p.through = reply.GetIncarnation(), reply.GetPosition(), ts
	return after
}
