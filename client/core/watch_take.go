package core

import (
	"bytes"
	"cmp"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// arrived handles a response to a segment's subscription.
func (c *Core) arrived(now time.Duration, p *segment, r *kv.Response) {
	if !p.watch.reserve(r) {
		c.failWatch(now, p.watch, &kv.Response{Code: kv.CodeOverloaded})
		return
	}
	changes := slices.Grow(p.parts, len(r.Rows))
	for i := range r.Rows {
		switch row := &r.Rows[i]; {
		case !kv.IsPrevious(row):
			changes = append(changes, Change{KeyValue: *row, Deleted: r.Deleted(i)})
		case len(changes) == 0: // malformed: a previous value without a change
		case row.Value == nil:
			changes[len(changes)-1].Previous = []byte{}
		default:
			changes[len(changes)-1].Previous = row.Value
		}
	}
	if p.parts = nil; r.More {
		p.parts = changes
		return
	}
	c.touch(p.watch)
	if r.Timestamp > p.at {
		for i := range changes {
			p.bytes += changes[i].bytes()
		}
		if p.held == nil && len(changes) > 0 {
			p.held = changes // saves a copy
			p.watch.holding = append(p.watch.holding, p)
		} else {
			p.held = append(p.held, changes...)
		}
		if n := len(p.held); n > 0 {
			p.watch.next, p.changed = min(p.watch.next, p.held[0].Version), p.held[n-1].Version
			// Placement's records can wait for a regular poll. The agent's own record is one of
			// them, and its renewals must not cause polls of an idle cluster.
			if last := &p.held[n-1]; !p.watch.Backup || last.Key[0] != kv.SystemPrefix {
				p.watch.highest = max(p.watch.highest, last.Version)
			}
		}
		p.at = r.Timestamp
	}
	if r.Code == kv.CodeOK {
		c.noteDormancy(p, r)
		p.joined, p.misses = true, 0
		c.shed(now, p.watch)
		return
	}
	c.subscriptionEnded(now, p, r)
}

// subscriptionEnded resumes a segment that its node has refused or ended, or fails the watch.
func (c *Core) subscriptionEnded(now time.Duration, p *segment, r *kv.Response) {
	from, known := p.feed.node, c.cache.find(p.start, false)
	c.unsubscribe(p, false)
	c.learn(now, r)
	e := c.cache.find(p.start, false)
	if c.splitAtAwake(now, from, p, r) {
		return
	}
	switch r.Code {
	case kv.CodeNotLeader:
		if e != nil && e.leader == from {
			e.leader = 0
			if r.Leader != 0 && r.Leader != from && e.holds(r.Leader) {
				e.leader = r.Leader
			}
		}
	case kv.CodeWrongRange:
		if e != nil && e == known {
			e.suspect = true // the response did not change the route
		}
	case kv.CodeUnavailable, kv.CodeOverloaded:
	default:
		c.failWatch(now, p.watch, r)
		return
	}
	c.retry(now, p, time.Duration(r.RetryAfterMillis)*time.Millisecond)
}

// retry resubscribes a failed segment: immediately the first time, then with exponential backoff.
func (c *Core) retry(now time.Duration, p *segment, atLeast time.Duration) {
	p.misses++
	if p.misses == 1 && atLeast == 0 {
		c.route(now, p)
		return
	}
	d := c.cfg.BackoffMax
	if shift := min(p.misses, 16); c.cfg.BackoffMin<<shift < d {
		d = c.cfg.BackoffMin << shift
	}
	c.timers.arm(&p.alarm, now+max(c.jitter(d), min(atLeast, maxRetryAfter)))
}

// touch schedules a watch to be checked at the end of the step.
func (c *Core) touch(w *Watch) {
	if !w.dirty && !w.stopped {
		w.dirty = true
		c.watching.dirty = append(c.watching.dirty, w)
	}
}

// checkWatches notifies the owners of changed watches that have a batch ready, and polls the nodes
// whose progress is delaying delivery.
func (c *Core) checkWatches(now time.Duration) {
	for i := 0; i < len(c.watching.dirty); i++ {
		w := c.watching.dirty[i]
		w.dirty = false
		if w.stopped {
			continue
		}
		low := w.reached()
		if w.established() && w.due(now, low) {
			w.Changed()
		}
		if w.Backup && w.highest > low {
			c.resolveSoon(now, w)
		}
		target := w.pollTarget(low)
		if target <= low || !c.canPoll(now) {
			continue
		}
		for _, p := range w.segments {
			if p.at < target && p.id != 0 {
				c.pollSoon(now, p.feed)
			}
		}
	}
	clear(c.watching.dirty) // or a stopped watch would keep all that its callbacks refer to
	c.watching.dirty = c.watching.dirty[:0]
}

// canPoll reports whether at least one node has no poll in flight or about to be sent.
func (c *Core) canPoll(now time.Duration) bool {
	for _, f := range c.watching.feeds {
		soon := now + pollGap + time.Duration(len(f.segments))*pollGapPerSegment
		if len(f.segments) > 0 && f.polledAt == 0 && (f.index == notArmed || f.due > soon) {
			return true
		}
	}
	return false
}

// reached returns the version up to which all changes have arrived. Segments only advance, so the
// cached result is recomputed only when the slowest segment advances, or after a join.
func (w *Watch) reached() hlc.Timestamp {
	if w.last == nil || w.last.at != w.lowest {
		w.last = slices.MinFunc(w.segments, func(p, q *segment) int {
			return cmp.Compare(p.at, q.at)
		})
		w.lowest = w.last.at
	}
	return w.lowest
}

// established reports whether all segments are subscribed, or were when the first batch was taken.
func (w *Watch) established() bool {
	if w.takenAt != 0 {
		return true
	}
	if w.unknown != nil && !w.unknown.joined {
		return false
	}
	w.unknown = nil
	for _, p := range slices.Backward(w.segments) {
		// the last segments are the most likely to be unconfirmed
		if !p.joined {
			w.unknown = p
			return false
		}
	}
	return true
}

// due reports whether a batch is ready, either with changes or as a progress report.
func (w *Watch) due(now time.Duration, low hlc.Timestamp) bool {
	report := w.Backup || now-w.takenAt >= progressEvery || w.servesRequest(low)
	if w.takenAt == 0 || low > w.taken && report {
		return true
	}
	return w.next <= low || w.Unordered && w.next != hlc.MaxTimestamp
}

// TakeWatch returns a watch's next batch; ok is false if none is ready. A non-nil failure means
// that the watch has ended. The first batch is empty and arrives once all segments are subscribed.
// A read at its version returns the initial state, to which all later changes apply.
func (c *Core) TakeWatch(now time.Duration, w *Watch) (b Batch, ok bool, failure *kv.Response) {
	c.now = now
	if w.failure != nil || w.stopped {
		return Batch{}, false, w.failure
	}
	if w.lent > 0 {
		w.reserved, w.lent = w.reserved-w.lent, 0
		w.Reserve(w.reserved)
	}
	low := w.reached()
	if !w.established() || !w.due(now, low) {
		return Batch{}, false, nil
	}
	if w.takenAt == 0 {
		w.takenAt = now
		c.finish(now)
		return Batch{Version: w.taken}, true, nil
	}
	b.Version, w.next = low, hlc.MaxTimestamp
	for _, p := range w.holding {
		n := len(p.held)
		if !w.Unordered {
			n, _ = slices.BinarySearchFunc(p.held, low+1, func(ch Change, v hlc.Timestamp) int {
				return cmp.Compare(ch.Version, v)
			})
		}
		if n > 0 {
			b.Changes = append(b.Changes, p.held[:n]...)
			c.consumed(now, p, n)
		}
		if len(p.held) > 0 {
			w.next = min(w.next, p.held[0].Version)
		}
	}
	w.holding = slices.DeleteFunc(w.holding, func(p *segment) bool { return p.held == nil })
	if !w.Backup && !w.WithLocks && !kv.WithinLock(w.Start, w.End) {
		b.Changes = slices.DeleteFunc(b.Changes, func(ch Change) bool { return ch.Marks.OfLock() })
	}
	if len(w.segments) > 1 && !w.Backup {
		slices.SortStableFunc(b.Changes, func(x, y Change) int {
			return cmp.Or(cmp.Compare(x.Version, y.Version), bytes.Compare(x.Key, y.Key))
		})
	}
	if w.reserved > 0 {
		w.lent = w.reserved - w.heldBytes()
	}
	if w.taken, w.takenAt = low, now; w.requested.highest > low {
		c.touch(w) // to poll again
	}
	c.finish(now)
	return b, true, nil
}

// consumed removes a segment's n oldest changes, and grants the node credit to send more.
func (c *Core) consumed(now time.Duration, p *segment, n int) {
	size := 0
	for i := range p.held[:n] {
		size += p.held[i].bytes()
	}
	clear(p.held[:n])
	if p.held = p.held[n:]; len(p.held) == 0 {
		p.held = nil
	}
	p.bytes -= size
	share := p.watch.share()
	p.used, p.window = p.used+size+share-p.window, share
	if p.id != 0 && p.used >= p.window/2 {
		c.sendWatch(now, p.feed, &kv.Request{
			ID: p.id, Verb: kv.VerbWatchMore, Limit: kv.CreditLimit(p.used),
		})
		p.used = 0
	}
}
