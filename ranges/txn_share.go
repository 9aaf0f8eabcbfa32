package ranges

import (
	"slices"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// What a request does at a counter with shared locks (txn_counter.go):
//
//   - A lock request shares the key, if its addition cannot fail.
//   - A batch or a commit request that only adds to the key cannot be written yet, because its sum
//     depends on the undecided locks. Its client is told to take a shared lock too.
//   - A get, and any other write of just that key, drains it (latch/shared.go).
//   - Everything else treats the locks as exclusive.
//
// Batches are cheaper than locks, but on a hot key the locks of former batches would keep turning
// the next ones away for good. If no other locks are left, a batch therefore drains the key.

// shareAdditions asks for shared locks on the keys of a lock request's additions. A transaction's
// rank is its floor, which is the same in all its requests, and rises with time.
func (w *write) shareAdditions() {
	if w.req.Flags&kv.FlagShare == 0 ||
		!w.r.table.cfg.Store.Identity().Allows(version.SharedLocks) {
		return
	}
	for i := range w.ops {
		if w.req.Ops[i].Shareable() {
			w.hold.Blind = append(w.hold.Blind, w.ops[i].name)
		}
	}
	slices.Sort(w.hold.Blind)
	w.hold.Rank, w.hold.Joined = w.req.Identity.Floor, w.req.Flags&kv.FlagJoin != 0
}

// mayShare reports whether an addition can keep its shared lock. If so, it sets o.total to the
// counter's value before all pending additions.
func (w *write) mayShare(o *op) bool {
	lifetime := o.newLifetime()
	if o.expired || lifetime.IsTTL() || lifetime.Expiry(0) != o.newest.Expiry ||
		w.newMarks(o) != o.newest.Marks {
		return false
	}
	t, cfg := &w.r.txns.counters, &w.r.table.cfg
	if c := t.byKey[o.name]; c != nil {
		return c.fits(o.delta()) && c.byTxn[w.locks.id] == nil &&
			c.bytes < cfg.piece(maxCounterBytes) && t.bytes < cfg.piece(maxCountersBytes)
	}
	n, refusal, ready := w.number(o)
	o.total = n
	return ready && refusal == nil && !overflows(n, o.delta())
}

// drained is a write that acquires its latches after a drain.
type drained struct {
	*write
	yielded bool // see yieldQuota
}

// yieldQuota returns the admission quota of a transaction's request while it waits for a drain. The
// drain waits for older transactions, whose own requests may need that quota. The request counts as
// queued instead, so it keeps its quota if the node's queues are full.
//
// Other writes keep theirs, because they must continue at the moment at which the drain ends.
func (d *drained) yieldQuota() {
	queued := &d.r.table.waiting
	if d.locks == nil && d.commit == nil || queued.Load()+int64(d.weight) > maxWaitingBytes {
		return
	}
	queued.Add(int64(d.weight))
	d.releaseQuota()
	d.yielded = true
}

func (d *drained) Granted() {
	if !d.yielded {
		d.acquire()
		return
	}
	d.r.table.waiting.Add(-int64(d.weight))
	d.r.admit(d.write)
}

func (d *drained) Aborted() {
	if d.yielded {
		d.r.table.waiting.Add(-int64(d.weight))
	}
	d.write.Aborted()
}

// meetsSharedLocks reports whether shared locks have delayed or ended a write that has no latches.
func (w *write) meetsSharedLocks() bool {
	switch l := &w.r.latches; {
	case !l.Sharing() || w.run != nil:
		return false
	case w.locks != nil:
		d := &drained{write: w}
		key := l.AwaitDrain(&w.hold, d)
		if w.req.Trace.SetBlockedKey(key); key != "" {
			d.yieldQuota()
		}
		return key != ""
	case w.req.Flags&kv.FlagShare != 0 && w.req.Verb.Keys() == kv.KeysOfOps:
		for i := range w.req.Ops {
			if w.req.Ops[i].Shareable() && w.joinsOrDrains(&w.ops[i]) {
				return true
			}
		}
		return false
	default:
		// Others may be waiting for a commit request, or for the reservation of a ticket.
		return len(w.ops) == 1 && len(w.spans) == 0 && w.commit == nil && w.hold.Ticket == 0 &&
			w.drains(&w.ops[0])
	}
}

// drains reports whether the write waits for a drain of a key. An old lock would only stop the
// additions too.
func (w *write) drains(o *op) bool {
	d := &drained{write: w}
	if w.r.hasOldLock(kv.Check{Key: o.key}) || !w.r.latches.Drain(o.name, d) {
		return false
	}
	d.yieldQuota()
	w.req.Trace.SetBlockedKey(o.name)
	return true
}

// joinsOrDrains handles an addition of a batch or a commit request, if its key has shared locks.
func (w *write) joinsOrDrains(o *op) bool {
	l := &w.r.latches
	s := l.Sharers(o.name)
	if s.Count == 0 {
		return false
	}
	mayWait := w.commit == nil || l.Outranks(w.req.Identity.Floor, o.name)
	if s.Joined == s.Count && mayWait && w.drains(o) {
		return true
	}
	w.stopWaiting()
	w.answer(&kv.Response{
		Code: kv.CodeCrossRange, Count: kv.SharedCounter, Message: "a counter has shared locks",
	})
	return true
}

// awaitsDrain makes a get wait until its key has no shared locks. The get then raises its timestamp
// above their commits, and all later locks are above that. Waiting for the locks below its
// timestamp would not do: one of them may be ordered after a lock that is above it.
func (rd *read) awaitsDrain() bool {
	r := rd.r
	if !r.latches.Sharing() || rd.req.Verb != kv.VerbGet || canary.On(canary.GetSkipsDrain) {
		return false
	}
	if r.hasOldLock(kv.Check{Key: rd.req.Key}) { // a drain would stop the additions in vain
		rd.Aborted()
		return true
	}
	return r.latches.Drain(string(rd.req.Key), rd)
}
