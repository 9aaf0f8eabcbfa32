package ranges

import (
	"bytes"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/latch"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Assertions for the transaction invariants in docs/internals/invariants.md. They run on the Raft
// worker if invariant.Enabled. They check what the leader does after it has validated a request,
// so no request can make them fail.

// assertLocks checks the leader's locks against its latches, bounds and closed timestamp.
func (r *Replica) assertLocks() {
	var last hlc.Timestamp
	for _, l := range r.txns.order {
		switch {
		case l.at() < last:
			invariant.Failf("%v: lock at %d follows lock at %d", r.id, l.at(), last)
		case !l.hidden && l.at() <= r.pending.closed:
			invariant.Failf("%v: lock at %d, but %d is closed", r.id, l.at(), r.pending.closed)
		case l.w.hold.Released():
			invariant.Failf("%v: lock of %v has no latch", r.id, l.id)
		case !r.descriptor().Holds(l.list[0].Key):
			invariant.Failf("%v: lock of %v is out of bounds", r.id, l.id)
		}
		last = l.at()
	}
	for _, c := range r.txns.counters.byKey {
		invariant.Check(
			len(c.queue) == 0 || len(c.undecided) > 0 && c.undecided[0].at() <= c.queue[0].at(),
			"%v: an addition to %q is queued behind no lock", r.id, c.key)
		invariant.Check(c.low <= c.value && c.value <= c.high, "%v: %q may overflow", r.id, c.key)
	}
}

// assertFirstRecord checks that a new record does not replace a decision.
func (r *Replica) assertFirstRecord(o *txnRecord) {
	id := txnOf(o.Identity)
	invariant.Check(r.txns.records[id] == nil, "%v: transaction %v is decided twice", r.id, id)
}

// assertDecision checks the record that a decide request is about to write.
func (e *endTxn) assertDecision(o *txnRecord) {
	r, anchor := e.r, e.r.txns.find(e.id, o.Anchor)
	r.assertFirstRecord(o)
	if o.Committed {
		invariant.Check(anchor != nil && anchor.applied && anchor.at() <= o.At,
			"%v: transaction %v commits at %d without an earlier lock on its anchor", r.id, e.id, o.At)
		return
	}
	invariant.Check(anchor == nil || !anchor.list[0].Staged || e.req.Flags&kv.FlagForce != 0,
		"%v: staged transaction %v is aborted without a query of its locks", r.id, e.id)
}

// assertLockExpiry checks that a lock's TTL will count from the commit timestamp.
func assertLockExpiry(o *op, lock *mvcc.Lock) {
	if lifetime := o.newLifetime(); lifetime.IsTTL() {
		invariant.Check(lock.TTL == lifetime, "lock has TTL %v, want %v", lock.TTL, lifetime)
	}
}

// assertEvaluated checks a write, lock request or commit whose conditions hold.
func (w *write) assertEvaluated(s *state) {
	r := w.r
	invariant.Check(!w.hold.Released(), "%v: a write is evaluated without latches", r.id)
	r.latches.LocksOver(&w.hold, func(lock *latch.Hold) {
		invariant.Check(lock == &w.hold || lock.Timestamp == 0, "%v: a write passes a lock of %v",
			r.id, lock.Owner)
	})
	latched := make(map[string]bool, len(w.ops))
	for _, key := range w.hold.Keys {
		latched[key] = true
	}
	for _, read := range w.hold.Reads {
		latched[read.Start] = true
	}
	for i := range w.ops {
		o := &w.ops[i]
		invariant.Check(latched[string(o.key)], "%v: key %q is not latched", r.id, o.key)
		invariant.Check(!o.blind || o.lifetime != kv.Keep, "%v: a blind put keeps an expiry", r.id)
		invariant.Check(!o.adds || o.expired || !r.recent.hidesNumber(o.name),
			"%v: an addition to %q misses a write in flight", r.id, o.key)
		if o.expect == kv.ExpectUnwritten {
			issued := o.expectedVersion
			unwritten := !o.currentFound && o.newest.Timestamp <= issued
			invariant.Check(unwritten && issued >= s.threshold,
				"%v: a request issued at %d may be recorded twice: newest version %d, GC threshold %d",
				r.id, issued, o.newest.Timestamp, s.threshold)
		}
	}
}

// assertUnlocked checks that a read which has finished waiting passes no lock.
func (rd *read) assertUnlocked() {
	for _, l := range rd.r.txns.order {
		for i := 0; i < len(l.list) && l.at() <= rd.ts; i++ {
			key := l.list[i].Key
			if bytes.Equal(key, rd.start) && len(rd.end) == 0 ||
				bytes.Compare(rd.start, key) <= 0 && bytes.Compare(key, rd.end) < 0 {
				invariant.Failf("%v: a read at %d passes the lock on %q at %d", rd.r.id, rd.ts, key, l.at())
			}
		}
	}
}
