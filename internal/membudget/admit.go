package membudget

import (
	"errors"
	"time"
)

// This file decides whether a claim may grow; see "Admission" in doc.go. Its functions require
// Budget.mu, unless they take it.

const (
	// The lowest size class ends at firstClassBytes, and each further one at classFactor times the
	// one before. The highest has no end.
	classes, firstClassBytes, classFactor = 4, 256 << 10, 8

	// These divide the limit.
	guaranteedShare = 16 // what a queue may hold although the budget is full
	connShare       = 8  // what a connection may hold in a queue although the budget is nearly full
	pagingShare     = 6  // partial responses, above which no further one is begun
	copiesShare     = 4  // the most for a stage whose requests are being copied
)

// rank identifies a queue.
type rank struct {
	stage Stage
	class int
}

func (r rank) before(o rank) bool {
	return r.stage < o.stage || r.stage == o.stage && r.class < o.class
}

func (b *Budget) queue(r rank) *queue { return &b.queues[r.stage][r.class] }

// rankAt returns the rank that the claim would have in a stage, with a size.
func (c *Claim) rankAt(s Stage, size int) rank {
	r, highest := rank{stage: s}, classes-1
	if c.batch {
		highest = 0
	} else if s.copies() { // no slow client holds memory there, and each class adds to the bound
		highest = 1
	}
	for end := firstClassBytes; size > end && r.class < highest; end *= classFactor {
		r.class++
	}
	return r
}

// demand is a claim's request for more memory, or for a move to a later stage.
type demand struct {
	claim *Claim
	bytes int
	next  Stage // ignored unless it is later than the claim's
}

func (d demand) rank() rank {
	return d.claim.rankAt(max(d.claim.stage, d.next), d.claim.held+d.bytes)
}

func (d demand) moves() bool { return d.next > d.claim.stage }

// grows reports whether the claim already holds memory in the stage where it needs more.
func (d demand) grows() bool { return d.claim.held > Small && !d.moves() }

// own returns the claim's part of the running bytes at the demand's rank.
func (d demand) own() int {
	if r, n := d.claim.running(); r == d.rank() {
		return n
	}
	return 0
}

// usage returns how much of its capacity a stage would use after a grant.
func (b *Budget) usage(d demand) (used, capacity int) {
	stage := d.rank().stage
	if !stage.copies() {
		return b.stats.Reserved + d.bytes, b.limit
	}
	if used = b.held[stage] + d.bytes; d.moves() {
		used += d.claim.held
	}
	return used, b.limit / copiesShare
}

// withinShare reports whether a grant would leave enough for other connections.
func (b *Budget) withinShare(d demand) bool {
	conn, r := d.claim.conn, d.rank()
	used, capacity := b.usage(d)
	return conn.shared || used <= capacity-capacity/connShare ||
		conn.running[r.stage][r.class]-d.own() < b.limit/connShare
}

// fits reports whether the node can spare the memory.
func (b *Budget) fits(d demand) bool {
	r := d.rank()
	if b.queue(r).running-d.own() < b.limit/guaranteedShare {
		return true
	}
	used, capacity := b.usage(d)
	if used > capacity || d.grows() {
		return used <= capacity
	}
	// Calls that have begun come first, or the budget would fill with partial responses.
	return !b.growerWaits(r.stage) && !(d.claim.paging && b.paging >= b.limit/pagingShare)
}

// growerWaits reports whether a call of a stage waits for the rest of its memory.
func (b *Budget) growerWaits(s Stage) bool {
	for class := range classes {
		if b.firstWithinShare(&b.queues[s][class].growers) != nil {
			return true
		}
	}
	return false
}

func (b *Budget) admit(d demand) {
	c := d.claim
	b.queue(d.rank()).countGrant(b.now(), c.held+d.bytes-d.own())
	c.update(func() { c.held, c.stage = c.held+d.bytes, max(c.stage, d.next) })
}

// take grants a demand, unless it must wait.
func (b *Budget) take(d demand) error {
	switch c := d.claim; {
	case d.bytes <= 0 && !d.moves() || c.held+d.bytes <= Small:
		c.add(max(d.bytes, 0))
		return nil
	case c.released: // the memory would not be counted
		return ErrOverloaded
	case c.held+d.bytes > b.Largest():
		return ErrTooLarge
	case !b.withinShare(d) || !b.fits(d) || b.next(b.queue(d.rank())) != nil:
		return ErrOverloaded
	}
	b.admit(d)
	b.grant() // the claim may have left another queue
	return nil
}

// takeOrEnqueue returns a waiter, unless it can decide at once.
func (b *Budget) takeOrEnqueue(d demand, timeout time.Duration) (*waiter, error) {
	b.mu.Lock()
	defer b.mu.Unlock()
	c := d.claim
	if err := b.take(d); c.released || !errors.Is(err, ErrOverloaded) {
		return nil, err
	}
	w := &waiter{demand: d, since: b.now(), timeout: timeout, result: make(chan error, 1)}
	b.queue(d.rank()).push(w)
	c.update(func() { c.waits, c.waitsIn = c.waits+1, d.rank() })
	b.grant() // the queue may now have fewer running bytes
	return w, nil
}

// abandon refuses a waiter, unless it has just got its result.
func (b *Budget) abandon(w *waiter) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if w.list != nil {
		b.stats.Refused++
		w.finish(ErrOverloaded)
		b.grant()
	}
}

// grant serves the waiters that fit. It starts at the highest rank, because a grant there can make
// room at a lower one.
func (b *Budget) grant() {
	for stage := stages - 1; stage >= 0 && b.stats.Waiting > 0; stage-- {
		for class := classes - 1; class >= 0; class-- {
			b.serve(&b.queues[stage][class])
		}
	}
}

func (b *Budget) serve(q *queue) {
	for w := b.next(q); w != nil; w = b.next(q) {
		switch {
		case w.claim.released:
			w.finish(ErrOverloaded)
		case b.fits(w.demand):
			w.finish(nil)
			b.admit(w.demand)
		default:
			return
		}
	}
}
