package dormant

import (
	"math/bits"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/interval"
)

// Follower tracks up to which timestamp a run of adjacent marks is confirmed, at a cost that does
// not depend on their number. It ends when one of them is loaded or loses its majority.
type Follower struct {
	set   *Set
	first *Entry
	ended func(at *Entry, why Outcome)

	// Guarded by set.mu.
	entry   *interval.Entry[*Follower] // nil once it has ended
	classes []class
}

// class stands for the marks of a follower that have the same voters and agreements.
type class struct {
	voters   *voters
	agreeing uint16
}

// recentMillis is how old a confirmation may be for Follow to do without another. Advance runs
// more often.
const recentMillis = 2000

// Follow confirms adjacent marks at ts, and then follows them. It calls started with the follower,
// or else ended with the first mark that is not confirmed. ended is also called when the follower
// ends other than by Stop, possibly before started. Both run on any goroutine, and must not block.
//
// Each load splits a follower in two, and each sleep joins them again, so most marks have just been
// confirmed by all voters. Those need no round trip. That is safe, because Position returns only
// what is confirmed, whatever ts was.
//
// REQUIRES: entries is not empty, and the clock has been advanced to ts.
func (s *Set) Follow(
	entries []*Entry, ts hlc.Timestamp, started func(*Follower), ended func(*Entry, Outcome),
) {
	// With the agreement of every live voter, the follower survives the failure of one.
	w := &waiter{entries: entries, ts: ts, thorough: true}
	if recent := hlc.New(max(ts.Wall()-recentMillis, 1), 0); s.allAgree(entries, recent) {
		w.ts, w.thorough = recent, false
	}
	w.finish = func(all []Outcome) func() {
		if i := slices.IndexFunc(all, func(o Outcome) bool { return o != Confirmed }); i >= 0 {
			return func() { ended(entries[i], all[i]) }
		}
		f := &Follower{set: s, first: entries[0], ended: ended}
		for _, e := range entries {
			if c := (class{e.voters, e.agreeing()}); !slices.Contains(f.classes, c) {
				f.classes = append(f.classes, c)
			}
		}
		end := entries[len(entries)-1].Mark.End()
		f.entry = s.followers.Add([]byte(f.first.Mark.Start()), []byte(end), f)
		return func() { started(f) }
	}
	s.await(w)
}

// allAgree reports whether all other voters have agreed to the marks, and answered at or after ts.
func (s *Set) allAgree(entries []*Entry, ts hlc.Timestamp) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	silent := func(p *peer) bool { return p.failing || p.through < ts }
	return !slices.ContainsFunc(entries, func(e *Entry) bool {
		return e.voters == nil || bits.OnesCount16(e.agreeing()) < len(e.voters.peers) ||
			slices.ContainsFunc(e.voters.peers, silent)
	})
}

// Position returns a timestamp at which all marks are confirmed, or 0 if the follower has ended.
// now is a timestamp that the clock has issued, and limits the result.
func (f *Follower) Position(now hlc.Timestamp) hlc.Timestamp {
	f.set.mu.Lock()
	defer f.set.mu.Unlock()
	if f.entry == nil {
		return 0
	}
	for _, c := range f.classes {
		now = min(now, c.voters.confirmedAt(c.agreeing))
	}
	return now
}

// Stop ends the follower. It may be called more than once.
func (f *Follower) Stop() {
	f.set.mu.Lock()
	defer f.set.mu.Unlock()
	f.end(nil, Confirmed, nil)
}

func (f *Follower) end(at *Entry, why Outcome, after callbacks) callbacks {
	if f.entry == nil {
		return after
	}
	f.set.followers.Remove(f.entry)
	f.entry = nil
	return append(after, func() { f.ended(at, why) })
}

// advances reports whether enough peers agree and answer for the position to advance.
func (f *Follower) advances() bool {
	for _, c := range f.classes {
		n := 0
		for i, p := range c.voters.peers {
			if c.agreeing&(1<<i) != 0 && !p.failing {
				n++
			}
		}
		if n < c.voters.needed() {
			return false
		}
	}
	return true
}

// followersOf returns the followers of a mark, or all if e is nil.
func (s *Set) followersOf(e *Entry) (list []*Follower) {
	add := func(f *Follower) { list = append(list, f) }
	if e == nil {
		s.followers.All(add)
	} else if s.followers.Len() > 0 && !canary.On(canary.WatchMissesWake) {
		s.followers.Containing([][]byte{[]byte(e.Mark.Start())}, add)
	}
	return list
}

// loaded ends the followers of a mark that has been removed.
func (s *Set) loaded(e *Entry) (after callbacks) {
	for _, f := range s.followersOf(e) {
		after = f.end(e, Disputed, after)
	}
	return after
}

// withdraw makes the followers of a mark, or all if e is nil, do without a peer's agreement. A
// follower cannot tell its marks apart, so it drops the agreement for all of them.
func (s *Set) withdraw(p *peer, e *Entry, after callbacks) callbacks {
	for _, f := range s.followersOf(e) {
		for i := range f.classes {
			c := &f.classes[i]
			c.agreeing &^= c.voters.bit(p)
		}
		if !f.advances() { // the next attempt compares the marks again
			after = f.end(f.first, Unreachable, after)
		}
	}
	return after
}

// endStalled ends the followers that depend on a failing peer.
func (s *Set) endStalled() (after callbacks) {
	for _, f := range s.followersOf(nil) {
		if !f.advances() {
			after = f.end(f.first, Unreachable, after)
		}
	}
	return after
}

// Advance polls the peers if there are followers, which advances their positions a round trip
// later.
func (s *Set) Advance() {
	s.mu.Lock()
	var after callbacks
	if s.followers.Len() > 0 {
		s.cfg.Clock.NowOrLast() // an idle clock would stand still
		for _, p := range s.peers {
			if p.shared > 0 {
				after = s.poll(p, after)
			}
		}
	}
	s.mu.Unlock()
	after.run()
}
