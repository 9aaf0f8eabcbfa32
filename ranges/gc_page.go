package ranges

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/ranges/latch"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// A page of garbage collection is first read without latches, so that writes do not wait for it.
//
// If it deletes no tombstone, it deletes only shadowed values. No write
// depends on those: they are not the newest version of any key, and a request that needs older
// versions checks the threshold after it has read. Only splits and merges must not overlap with the
// page, because they divide and add up the statistics. They latch the whole range, so the page
// holds one key from its proposal until it is applied, and is read again if a split came first.
//
// A page that deletes tombstones may remove a key's newest version, which recentWrites may hold. It
// may also use a range tombstone over several keys, which would cover concurrent writes.
// Such a page is read again
// under an exclusive latch that lasts until it is applied, and recentWrites is then cleared. The
// following page is likely to be similar, so it starts with the latch. The latch ends before the
// first locked key, which gets a page of its own, so that no other key waits for the transaction.
//
// The same holds in a keyspace. A procedure reads no revision below the last compaction in its head
// row, and the threshold follows only compactions that are applied. A replay checks the threshold.

// gcPage is a page of deletions that has been read but not proposed.
type gcPage struct {
	pass   *gcPass
	split  ids.Index // state.split before the page was read
	batch  *store.Batch
	delta  mvcc.Delta
	resume mvcc.GCCursor // start of the next page
}

// page starts the next page.
func (c *gcPass) page() {
	d := c.r.descriptor()
	if !c.latched || string(c.cursor.Key) >= string(d.GetEnd()) {
		c.read(d.GetEnd(), func(job func() func()) {
			c.r.table.cfg.Collect(func() { c.r.onWorker(job()) })
		})
		return
	}
	start := c.cursor.Key
	if c.r.isKeyspace() {
		// include the head key, which is the only key that procedures latch
		start = d.GetStart()
	}
	c.hold = latch.Hold{Start: string(start), End: string(d.GetEnd()), Exclusive: true}
	if !c.r.isKeyspace() && len(c.r.txns.held)+len(c.r.txns.reserved) > 0 {
		c.r.latches.Narrow(&c.hold)
	}
	c.r.latches.Acquire(&c.hold, c)
}

func (c *gcPass) Aborted() { c.end(false) }

// Granted reads a latched page.
func (c *gcPass) Granted() {
	// A split may have removed keys. Keys added by a merge are not latched and may be written
	// concurrently, so they are left for the next page.
	c.hold.End = min(c.hold.End, string(c.r.descriptor().GetEnd()))
	c.read([]byte(c.hold.End), c.r.offWorker)
}

// active reports whether the pass may continue.
func (c *gcPass) active() bool {
	return c.r.leadsIn(c.term) && c.r.maint.gc == c && !c.r.state.Load().frozen()
}

// read reads a page that ends at or before end, off the Raft worker.
func (c *gcPass) read(end []byte, offWorker func(job func() (then func()))) {
	if active := c.active(); !active || string(c.cursor.Key) >= string(end) {
		c.end(active)
		return
	}
	cfg := &c.r.table.cfg
	p := &gcPage{pass: c, split: c.r.state.Load().split}
	start, old := c.cursor, c.old // a merge may change c.old during the read
	offWorker(func() func() {
		var err error
		began := cfg.Physical.Monotonic()
		p.batch = cfg.Store.NewBatch()
		p.delta, p.resume, err = mvcc.GCPage(cfg.Store.State().DB(), p.batch.Pebble(), start, end,
			old, c.threshold, cfg.piece(gcPageBytes))
		if p.resume.Key == nil {
			p.resume.Key = end
		}
		took := cfg.Physical.Monotonic() - began
		return func() {
			c.worked += took
			p.acquire(err)
		}
	})
}

// acquire obtains the latch that the page needs.
func (p *gcPage) acquire(err error) {
	c, r := p.pass, p.pass.r
	switch {
	case err != nil:
		r.table.cfg.Logger.Error("garbage collection failed", "range", r.id, "error", err)
		p.Aborted()
	case !c.active():
		p.Aborted()
	case c.latched || p.batch.Empty():
		p.Granted()
	case p.delta.Stats.Tombstones != 0 && !canary.On(canary.GCUnlatchedTombstones):
		p.batch.Close()
		c.latched = true
		c.page()
	default:
		c.hold = latch.Hold{Keys: []string{string(r.descriptor().GetStart())}}
		r.latches.AcquireRecord(&c.hold, p)
	}
}

func (p *gcPage) Aborted() {
	p.batch.Close()
	p.pass.end(false)
}

// Granted proposes the page, and continues with the next one when it is applied.
func (p *gcPage) Granted() {
	defer p.batch.Close()
	c, r := p.pass, p.pass.r
	switch {
	case !c.active():
		c.end(false)
		return
	case p.split != r.state.Load().split && !canary.On(canary.GCPassesSplit):
		r.latches.Release(&c.hold)
		c.page()
		return
	case p.batch.Empty():
		p.next()
		return
	}
	h := r.headerFor(logentry.Write)
	h.Delta = p.delta
	err := r.propose(h, p.batch.Pebble().Repr(), func(v proposalOutcome) {
		if v != applied {
			c.end(false)
			return
		}
		if c.latched {
			r.recent.forget(r.table.cfg.Clock.Peek(), r.state.Load().applied)
		}
		p.next()
	})
	if err != nil {
		c.end(false)
	}
}

// next starts the page that follows p.
func (p *gcPage) next() {
	c := p.pass
	c.r.latches.Release(&c.hold)
	narrowed := c.latched && string(p.resume.Key) == c.hold.End // the tombstones may be further on
	c.cursor, c.latched = p.resume, narrowed || p.delta.Stats.Tombstones != 0
	if !c.yields() {
		c.page()
		return
	}
	worked := c.worked
	c.worked = 0
	c.r.table.cfg.PaceGC(worked, func() {
		c.r.onWorker(func() {
			if c.active() {
				c.page()
			} else {
				c.end(false)
			}
		})
	})
}

const (
	// minPacedWork is how long a pass reads before it pauses, so that a small range never does.
	minPacedWork = 10 * time.Millisecond
	// busyOperations is the rate above which a range's requests would suffer more from its garbage
	// than from the collection.
	busyOperations = 100
)

// yields reports whether the pass pauses for requests before its next page. After a large deletion,
// hundreds of ranges would otherwise read all their values at once. A keyspace must free its quota.
// A pass that overwrites are outrunning does not pause either, which bounds the garbage.
func (c *gcPass) yields() bool {
	r, s := c.r, c.r.state.Load()
	outrun := s.data.Stats.GarbageBytes-c.garbage > r.table.cfg.RangeSize/denseShare
	return r.table.cfg.PaceGC != nil && c.worked >= minPacedWork && !r.isKeyspace() && !outrun &&
		r.load.current.Load().load().operations() < busyOperations &&
		!r.table.cfg.Store.ShortOfSpace() && !r.diskNearlyFull(s)
}
