package latch

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// A lock whose Blind keys are not empty shares those keys with the locks of other transactions
// (ranges/txn_counter.go). Shared locks overlap, so a hot key is never free of them, and a request
// that needs it free must keep new ones out. In the latch queue it would make them fail, because a
// lock request never waits for a waiting hold. A drain makes them wait instead:
//
//   - A drain has a rank above those of the key's shared locks. It ends at the first moment at
//     which the key has none, and its requests continue at that moment.
//   - A lock request with that rank or a higher one waits for the drain, before it takes any latch.
//     One with a lower rank passes, and the drain waits for it too.
//
// A transaction has the same rank in all ranges, and only ever waits for lower ranks, so drains
// cannot deadlock. Ranks rise with time, so a drain ends.

// maxDrainRounds limits how often a drain waits for further locks, because clients choose their
// ranks.
const maxDrainRounds = 64

// Shares reports whether the hold is a lock, and has the key in shared mode.
func (h *Hold) Shares(key string) bool { return h.Owner != nil && !h.Excludes(key) }

// clashes reports whether h must wait for o on a key that neither has in exclusive mode.
func (h *Hold) clashes(o *Hold) bool {
	switch {
	case h.Owner != nil && o.Owner != nil:
		return h.Owner == o.Owner // a duplicate request
	case h.Commutes:
		// A reservation lets its request overtake, so it must not pass what would refuse that
		// request.
		return o.Owner == nil && !o.Commutes && o.mayLast()
	default:
		return (h.Owner != nil || o.Owner != nil) && !o.Commutes
	}
}

// Sharing reports whether any key has a shared lock or a drain.
func (l *Latches) Sharing() bool { return l.sharing > 0 || len(l.drains) > 0 }

// Sharers describes the shared locks on a key, including those that have yet to be evaluated.
type Sharers struct {
	Count  int
	Joined int           // how many of them have Hold.Joined
	Rank   hlc.Timestamp // the highest
}

// Sharers returns the shared locks on a key.
func (l *Latches) Sharers(key string) (s Sharers) {
	l.eachSharer(key, func(o *Hold) {
		s.Count, s.Rank = s.Count+1, max(s.Rank, o.Rank)
		if o.Joined {
			s.Joined++
		}
	})
	return s
}

func (l *Latches) eachSharer(key string, visit func(*Hold)) {
	if l.sharing == 0 {
		return
	}
	for _, o := range l.writes.holdsOf(key) {
		if o.Shares(key) {
			visit(o)
		}
	}
}

// SharedIn reports whether a lock with shared keys overlaps s.
func (l *Latches) SharedIn(s Span) (shared bool) {
	if l.sharing > 0 {
		l.writes.over(s, func(o *Hold) { shared = shared || o.SharesAny() })
	}
	return shared
}

// Unshare makes a granted lock exclusive on a key, unless another lock shares it.
func (l *Latches) Unshare(h *Hold, key string) (ok bool) {
	if l.Sharers(key).Count > 1 {
		return false
	}
	i, _ := slices.BinarySearch(h.Blind, key)
	if h.Blind = slices.Delete(h.Blind, i, i+1); len(h.Blind) == 0 {
		l.sharing--
	}
	return true
}

// SharesAny reports whether the hold is a lock that has a key in shared mode.
func (h *Hold) SharesAny() bool { return h.Owner != nil && len(h.Blind) > 0 }

type drain struct {
	l       *Latches
	key     string
	rank    hlc.Timestamp
	rounds  int
	waiting []Waiter // the requests that need the key without shared locks
	locks   []Waiter // the lock requests that follow them
}

// Drain calls op.Granted at the next moment at which the key has no shared locks. If it has none
// now, Drain returns false and never calls op.
func (l *Latches) Drain(key string, op Waiter) (waits bool) {
	d := l.drains[key]
	if d == nil {
		s := l.Sharers(key)
		if s.Count == 0 {
			return false
		}
		if l.drains == nil {
			l.drains = make(map[string]*drain)
		}
		d = &drain{l: l, key: key, rank: s.Rank + 1}
		l.drains[key] = d
		d.await()
	}
	d.waiting = append(d.waiting, op)
	observe(op, true)
	return true
}

// Outranks reports whether a transaction that has locks may call Drain for a key.
func (l *Latches) Outranks(rank hlc.Timestamp, key string) bool {
	if d := l.drains[key]; d != nil {
		return rank >= d.rank
	}
	return rank > l.Sharers(key).Rank
}

// AwaitDrain calls op.Granted after a drain that h must not pass, and returns its key. If there is
// none, it returns "" and never calls op. REQUIRES: h is a lock that has not been entered.
func (l *Latches) AwaitDrain(h *Hold, op Waiter) (key string) {
	for i := 0; i < len(h.Blind) && len(l.drains) > 0; i++ {
		if d := l.drains[h.Blind[i]]; d != nil && h.Rank >= d.rank {
			d.locks = append(d.locks, op)
			observe(op, true)
			return d.key
		}
	}
	return ""
}

func (d *drain) await() (waits bool) {
	w := &wait{op: d}
	d.l.eachSharer(d.key, w.waitFor)
	return w.blockers > 0
}

// Granted ends the drain, unless more locks have passed it.
func (d *drain) Granted() {
	switch d.rounds++; {
	case d.rounds > maxDrainRounds:
		d.Aborted()
	case !d.await():
		d.end(Waiter.Granted)
	}
}

// Aborted aborts the drain's requests.
func (d *drain) Aborted() { d.end(Waiter.Aborted) }

func (d *drain) end(notify func(Waiter)) {
	delete(d.l.drains, d.key)
	for _, op := range append(d.waiting, d.locks...) {
		observe(op, false)
		notify(op)
	}
}
