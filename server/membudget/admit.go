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
	// A stage that copies has fewer classes: it has no slow clients, and each adds to the bound.
	highestCopiedClass = 1

	// These divide the limit.
	guaranteedShare = 16 // what a queue may hold although the budget is full
	connShare       = 8  // what a connection may hold in a queue although the budget is nearly full
	reserveShare    = 8  // what users who hold little may get beyond the budget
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

func (c *Claim) classOf(size int) (class int) {
	highest := classes - 1
	if c.batch {
		highest = 0
	} else if c.stage.copies() {
		highest = highestCopiedClass
	}
	for end := firstClassBytes; size > end && class < highest; end *= classFactor {
		class++
	}
	return class
}

// demand is a claim's request for more memory.
type demand struct {
	claim *Claim
	bytes int
}

func (d demand) rank() rank {
	c := d.claim
	r := rank{c.stage, c.classOf(c.held + d.bytes)}
	if d.grows() {
		r.class = max(r.class, c.class)
	}
	return r
}

// grows reports whether the claim already holds memory.
func (d demand) grows() bool { return d.claim.held > Small }

// own returns the running bytes at the demand's rank that belong to the same call.
func (d demand) own() int {
	if r, n := d.claim.running(); r == d.rank() && !d.claim.batch {
		return n
	}
	return 0
}

// usage returns how much of its capacity a stage would use after a grant.
func (b *Budget) usage(d demand) (used, capacity int) {
	if stage := d.claim.stage; stage.copies() {
		return b.held[stage] + d.bytes, b.limit() / copiesShare
	}
	return b.stats.Reserved + d.bytes, b.limit()
}

// withinShare reports whether a grant would leave enough for other connections.
func (b *Budget) withinShare(d demand) bool {
	conn, r := d.claim.conn, d.rank()
	used, capacity := b.usage(d)
	if conn.shared || used <= capacity-capacity/connShare {
		return true
	}
	others := conn.running[r.stage][r.class] - d.own()
	if owner, n := b.leaving(r); owner == conn {
		others -= n
	}
	return others < b.limit()/connShare
}

// fits reports whether the node can spare the memory.
func (b *Budget) fits(d demand) bool {
	if b.pauses(d.claim.held + d.bytes) {
		return false
	}
	r := d.rank()
	if _, leaving := b.leaving(r); b.queue(r).running-d.own()-leaving < b.limit()/guaranteedShare {
		return true
	}
	used, capacity := b.usage(d)
	if used > capacity || d.grows() {
		return used <= capacity
	}
	// Calls that have begun come first, or the budget would fill with partial responses.
	return !b.growerWaits(r.stage) && !(d.claim.paging && b.paging >= b.limit()/pagingShare)
}

// leaving returns what a call still holds at a rank, if it is next in line for a higher class. One
// huge call that waits for another must not block smaller ones. Those behind it do count, or there
// would be no bound.
func (b *Budget) leaving(r rank) (owner *Conn, bytes int) {
	for class := r.class + 1; class < classes; class++ {
		if e := b.queues[r.stage][class].growers.Front(); e != nil {
			c := e.Value.(*waiter).claim
			if at, n := c.running(); at == r {
				return c.conn, n
			}
		}
	}
	return nil, 0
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
	c, r := d.claim, d.rank()
	b.queue(r).countGrant(b.now(), c.held+d.bytes-d.own())
	c.update(func() { c.class, c.held = r.class, c.held+d.bytes })
	if d.bytes >= minPaced {
		b.shedWatchesIfNeeded()
	}
}

// borrow grants a demand from the reserve, by the rule of package userlimit, and reports whether it
// did.
func (b *Budget) borrow(d demand) bool {
	c := d.claim
	if c.user == "" || b.pauses(c.held+d.bytes) ||
		b.users.Of(c.user)+d.bytes > b.limit()/reserveShare-b.borrowed {
		return false
	}
	b.admit(d)
	c.update(func() { c.borrowed += d.bytes })
	return true
}

// take grants a demand, unless it must wait.
func (b *Budget) take(d demand) error {
	switch c := d.claim; {
	case d.bytes <= 0 || c.held+d.bytes <= Small:
		c.add(max(d.bytes, 0))
		return nil
	case c.released: // the memory would not be counted
		return ErrOverloaded
	case c.held+d.bytes > b.Largest():
		return ErrTooLarge
	case !b.withinShare(d) || !b.fits(d) || b.next(b.queue(d.rank())) != nil:
		if !b.borrow(d) {
			return ErrOverloaded
		}
	default:
		b.admit(d)
	}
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
		case w.list == &q.growers && q.isLate(w, b.now()) && b.blocksOthers(w.claim):
			b.stats.Refused++
			w.finish(ErrOverloaded)
		case b.fits(w.demand):
			w.finish(nil)
			b.admit(w.demand)
		default:
			return
		}
	}
}

// blocksOthers reports whether a call that still has time waits for the memory of a partial
// response. A late call can yield that memory only by failing.
func (b *Budget) blocksOthers(c *Claim) bool {
	if !c.paging {
		return false
	}
	for class := range c.class + 1 {
		q := &b.queues[c.stage][class]
		if e := q.timely.Back(); e != nil && !q.isLate(e.Value.(*waiter), b.now()) {
			return true
		}
	}
	return false
}
