package ranges

import (
	"bytes"
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/latch"
)

// A hold pauses the writers of a reader's keys for one round trip, so that its next round is quiet
// (read_quiet.go). It is a brief reservation, with the same timeout and cooldown, that is sent to
// all ranges at once. In arrival order two readers and two puts would then deadlock, so holds are
// ordered by age, a timestamp that survives the reader's retries:
//
//   - A write waits for older holds. Its age is the time at which it first has its latches, so
//     that no hold waits for a reservation, or for a queue of writes.
//   - A hold waits for older writes, for writes in flight and for locks.
//   - A request that others may wait for (write.latchOrRefuse) never waits for a hold. An older
//     hold refuses it, and it ends a younger one. A shared lock only delays a younger hold that is
//     still waiting, because on a hot counter there is nearly always another older one.
//
// Every wait therefore leads to an older operation, or to one that waits for no hold.
//
// A reader may lie about its age, so the node limits the damage. A write passes all holds once it
// has waited for the timeout of one, and a hold's age is limited (maxHoldAge). The last hold that a
// writer waits for may have an extension, which is limited too.
//
// Safety does not depend on a hold stopping anything. Every write and lock is announced, and an
// announcement clears latch.Pause.Stable.

const (
	// A transaction wins against every new hold once it is as old as the timeouts of honestHolds
	// holds, which an honest reader may need over long links. That age is at least maxHoldAge, and
	// at most maxDistantHoldAge, so that it comes well before the transaction's deadline.
	honestHolds                   = 4
	maxHoldAge, maxDistantHoldAge = time.Second, 4 * time.Second
	// maxPauses limits the keys and spans that readers hold in one range.
	maxPauses = 16 * kv.MaxHoldChecks
)

// hold enters a hold in place of any earlier attempt.
func (v *reservation) hold(s *state) {
	r, held := v.r, len(v.req.Checks)
	r.txns.reserved = slices.DeleteFunc(r.txns.reserved, func(old *reservation) bool {
		if !old.req.IsHold() {
			return false
		}
		if old.ended() || old.req.Ticket == v.req.Ticket && bytes.Equal(old.req.Key, v.req.Key) {
			old.cancelBrief()
			return true
		}
		held += len(old.pauses)
		return false
	})
	stalled := slices.ContainsFunc(v.req.Checks, r.hasOldLock)
	if wait := r.txns.briefAfter - v.arrived; wait > 0 || held > maxPauses || stalled {
		resp := briefRefused()
		resp.RetryAfterMillis = uint32(max(wait.Milliseconds(), retrySoonMillis))
		v.answer(resp)
		return
	}
	v.pauses = make([]latch.Pause, 0, max(len(v.req.Checks), 1))
	v.eachCheck(s.desc, func(_ int, c kv.Check) {
		v.pauses = append(v.pauses, latch.Pause{Span: spanOf(c), Ticket: v.req.Ticket})
		v.metShared = v.metShared || r.latches.SharedIn(spanOf(c))
	})
	oldest := min(max(honestHolds*r.briefTimeout(), maxHoldAge), maxDistantHoldAge)
	age := max(v.req.Age, hlc.New(max(v.age.Wall()-oldest.Milliseconds(), 0), 0))
	if canary.On(canary.HoldIgnoresAge) {
		age = v.age
	}
	r.txns.reserved = append(r.txns.reserved, v)
	r.scheduleTxnCheck()
	v.waits = len(v.pauses) + 1
	for i := range v.pauses {
		r.latches.EnterPause(&v.pauses[i], age, v)
	}
	v.Granted()
}

func spanOf(c kv.Check) latch.Span { return latch.Span{Start: string(c.Key), End: string(c.End)} }

// extension returns how long a hold may outlast briefTimeout. A hot counter always has a lock that
// has only just been taken, so a hold that could not wait for a whole commit would never succeed.
// The reader's other ranges may release the same transactions' locks as much later again.
func (v *reservation) extension(now time.Duration) time.Duration {
	if !v.metShared {
		return 0
	}
	return 2 * min(cmp.Or(v.since, now)-v.arrived, maxBriefTrip)
}

// awaitsJoined makes a hold wait for the locks that have passed it while it waited.
func (v *reservation) awaitsJoined() bool {
	for i := 0; i < len(v.pauses) && v.r.latches.Sharing(); i++ {
		p := &v.pauses[i]
		if !p.Released() && v.r.latches.AwaitLocks(p.Start, p.End, hlc.MaxTimestamp, v) {
			v.waits++
		}
	}
	return v.waits > 0
}

// grantHold responds to a hold that has finished waiting. The response's stamp is at or above the
// timestamps of the writes that it has waited for.
func (v *reservation) grantHold() {
	resp := v.granted()
	resp.Timestamp = v.r.table.afterAllStamps()
	for i := range v.pauses {
		p := &v.pauses[i]
		if write, lock := v.r.latches.InFlight(p.Span); !write && !lock {
			p.Stable = resp.Timestamp
		}
	}
	v.answer(resp)
}

// holdDormant answers a hold, or a release, without waking the range. A dormant range has no
// writers to pause. If one wakes it, the next round is not quiet, and the leader gets the hold.
func (t *Table) holdDormant(end []byte, req *kv.Request, done func(*kv.Response)) {
	resp := &kv.Response{ID: req.ID, Timestamp: t.afterAllStamps()}
	if n := len(req.Checks); n > 0 && bytes.Compare(endOf(&req.Checks[n-1]), end) > 0 {
		resp.More, resp.ResumeKey = true, end
	}
	done(resp)
}

// isHeld reports whether a ticket's holds show that all of c has been stable since a stamp.
func (r *Replica) isHeld(ticket uint64, c kv.Check, since hlc.Timestamp) bool {
	own := slices.DeleteFunc(r.latches.PausesOver(spanOf(c)), func(p *latch.Pause) bool {
		return p.Ticket != ticket || p.Stable == 0 || p.Stable > since
	})
	slices.SortFunc(own, func(a, b *latch.Pause) int { return strings.Compare(a.Start, b.Start) })
	covered := string(c.Key)
	for _, p := range own {
		if p.Start > covered {
			break
		}
		covered = max(covered, p.End, p.Start+"\x00")
	}
	return covered >= string(endOf(&c))
}

// releaseHolds releases a ticket's held keys and spans that overlap a list.
func (r *Replica) releaseHolds(ticket uint64, list ...kv.Check) {
	for _, c := range list {
		for _, p := range r.latches.PausesOver(spanOf(c)) {
			if p.Ticket == ticket {
				r.latches.EndPause(p)
			}
		}
	}
}

// disturbHolds notes that a key is about to be written or locked.
func (r *Replica) disturbHolds(key []byte) {
	if r.latches.Paused() {
		for _, p := range r.latches.PausesOver(latch.Span{Start: string(key)}) {
			p.Stable = 0
		}
	}
}

// awaitsHolds reports whether a write that has its latches must wait for older holds. It is then
// granted again.
func (w *pendingWrite) awaitsHolds() bool {
	if r := w.r; r.latches.Paused() && !canary.On(canary.HoldBlocksNothing) {
		now := r.table.cfg.Physical.Monotonic()
		if w.hold.Age == 0 {
			w.hold.Age, w.paused = r.table.afterAllStamps(), now
		}
		if now-w.paused <= r.briefTimeout() && r.latches.AwaitPauses(&w.hold) {
			return true
		}
	}
	w.hold.Pass()
	return false
}

// outranksHolds reports whether no older hold refuses a request that must not wait. If so, it ends
// the younger ones.
func (w *write) outranksHolds() bool {
	r := w.r
	if !r.latches.Paused() || canary.On(canary.LockWaitsForHold) {
		return true
	}
	pauses, age := r.latches.PausesOf(&w.hold), w.age()
	if slices.ContainsFunc(pauses, func(p *latch.Pause) bool {
		return p.Age() < age && p.Ticket != w.req.Ticket
	}) {
		return false
	}
	tickets := make(map[uint64]bool, len(pauses))
	for _, p := range pauses {
		tickets[p.Ticket] = true
	}
	for _, v := range r.txns.reserved {
		joins := v.waits > 0 && w.hold.SharesAny()
		if v.req.IsHold() && tickets[v.req.Ticket] && !joins {
			v.cancelBrief()
		}
	}
	return true
}

// age returns the age of the request's transaction. If the client has sent none, that of its
// reservation serves.
func (w *write) age() hlc.Timestamp {
	if w.req.Age != 0 {
		return w.req.Age
	}
	for _, v := range w.r.txns.reserved {
		if v.req.Ticket == w.req.Ticket && !v.ended() {
			return v.age
		}
	}
	return hlc.MaxTimestamp
}
