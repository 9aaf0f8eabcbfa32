package membudget

import (
	"cmp"
	"time"
)

// This file closes connections that keep memory from others. It judges a connection by the bytes
// on its socket, because HTTP/2 interleaves its messages. It cannot end a single stream, because
// gRPC queues a stream's status behind its data.

const (
	sweepEvery = time.Second
	// rateSweeps is the number of sweeps over which the rate of a connection is measured.
	rateSweeps = 5
	// In bytes per second: a connection below minRate has stalled, and one at steadyRate may take
	// as long as it needs.
	minRate, steadyRate = 8 << 10, 256 << 10
	// blockedAfter is how long a queue must have granted nothing before it evicts a slow client.
	blockedAfter = 2 * sweepEvery
)

// TransferTimeout returns how long a client on a fast link may take to accept n bytes.
func TransferTimeout(n int) time.Duration { return rateSweeps*sweepEvery + timeFor(n, 1<<20) }

// progress describes a connection during the consecutive sweeps that found it in a transfer.
type progress struct {
	sweeps int
	moved  [rateSweeps]int64 // Conn.moved at the last of them, as a ring
	rate   int               // in bytes per second, once the ring has wrapped
	held   int
	oldest time.Duration // the age of its oldest transfer
}

func (p *progress) stalled() bool { return p.sweeps > rateSweeps && p.rate < minRate }

// slow reports whether the connection will keep its memory for longer than calls wait: either it
// trickles, or its client reads some streams and not others.
func (p *progress) slow() bool {
	needs := timeFor(p.held, max(p.rate, minRate))
	return p.sweeps > rateSweeps &&
		(p.rate < steadyRate && needs > maxWait || p.oldest > maxWait+2*needs)
}

// sample updates c.progress. It ignores a connection with only small messages, so that a paused
// client with little to read keeps its watches.
func (c *Conn) sample(now time.Duration) {
	p := &c.progress
	p.held, p.oldest = 0, 0
	for _, stage := range c.running {
		for _, n := range stage {
			p.held += n
		}
	}
	for claim := range c.watched {
		if began := claim.transferring.Load(); began != 0 {
			p.oldest = max(p.oldest, now-time.Duration(began), 1)
		}
	}
	if c.socket == nil || c.closed || p.held == 0 || p.oldest == 0 {
		p.sweeps = 0
		return
	}
	moved, slot := c.moved.Load(), &p.moved[p.sweeps%rateSweeps]
	p.rate = int(float64(moved-*slot) / (rateSweeps * sweepEvery).Seconds())
	*slot = moved
	p.sweeps++
}

// scheduleSweep starts the sweeps before memory is scarce, so that the rates are known by then.
func (b *Budget) scheduleSweep() {
	if b.stats.Reserved > b.limit()/2 || b.stats.Waiting > 0 {
		b.startSweeps()
	}
}

func (b *Budget) startSweeps() {
	if !b.sweeping {
		b.sweeping = true
		time.AfterFunc(sweepEvery, b.sweep)
	}
}

func (b *Budget) sweep() {
	b.mu.Lock()
	defer b.mu.Unlock()
	for c := range b.holders {
		c.sample(b.now())
	}
	needy := map[*Conn]bool{}
	for stage := range stages {
		for class := 0; class < classes && !stage.copies(); class++ {
			b.sweepQueue(rank{stage, class}, needy)
		}
	}
	for c := range b.holders {
		if c.progress.stalled() && (len(needy) > 1 || len(needy) == 1 && !needy[c]) {
			b.evict(c)
		}
	}
	b.sweeping = false
	b.scheduleSweep()
}

// sweepQueue adds the connections that lack memory to needy. If a call is about to starve, it
// evicts one slow client for it.
func (b *Budget) sweepQueue(r rank, needy map[*Conn]bool) {
	q, now := b.queue(r), b.now()
	starving := q.refused
	if q.refused = nil; starving != nil {
		needy[starving] = true
	}
	for _, w := range q.waiters() {
		conn := w.claim.conn
		if w.timeout > 0 && conn.progress.stalled() {
			b.evict(conn) // the client is making calls, which its own unread messages block
		} else if b.withinShare(w.demand) {
			needy[conn] = true
			if now-w.since >= cmp.Or(w.timeout/2, maxWait) {
				starving = conn
			}
		}
	}
	if starving == nil || now-q.granted < blockedAfter {
		return
	}
	if c := b.newestSlow(r, starving); c != nil {
		b.evict(c)
	}
}

// newestSlow returns the slow connection that would lose the least work, or nil. If all clients are
// slow, the earlier ones therefore still finish.
func (b *Budget) newestSlow(r rank, except *Conn) (newest *Conn) {
	for c := range b.holders {
		if c != except && c.running[r.stage][r.class] > 0 && c.progress.slow() &&
			(newest == nil || c.progress.oldest < newest.progress.oldest) {
			newest = c
		}
	}
	return newest
}

// evict fails all reads and writes of a connection, after which its server closes it. Close would
// wait for them.
func (b *Budget) evict(c *Conn) {
	_ = c.socket.SetDeadline(b.began)
	c.progress.sweeps = 0
	b.stats.Evicted++
	for stage := range stages {
		for class, n := range c.running[stage] {
			if n > 0 {
				b.queues[stage][class].favourOne()
			}
		}
	}
}
