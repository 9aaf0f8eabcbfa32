package ranges

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/latch"
)

// A lock whose outcome depends on an unavailable range stays until that range returns. It must
// block only its own keys. A request that waits for it, however, blocks all of the request's other
// keys too, and keeps its admission quota. Therefore:
//
//   - No request queues behind a lock that is older than lockWaitTimeout.
//   - A reader holds no keys while it waits for such a lock.
//   - Merges and automatic splits, which latch the whole range, give up after slowLockAge.
//   - Garbage collection latches a locked key separately (latch.Latches.Narrow).
//   - Expiry sweeps skip locked keys, and each session expires in its own write.
//   - Watches of other keys pass the lock after slowLockAge (watch_locks.go).
//   - So does the collection of clocks for views, which leaves the locked keys uncovered.
//
// Consistency checks, recounts, snapshots and membership changes take no latches.

// slowLockAge is the lock age after which background work and watches stop waiting.
const slowLockAge = 500 * time.Millisecond

// blockedByOldLock reports whether h conflicts with a lock that is too old to wait for.
func (r *Replica) blockedByOldLock(h *latch.Hold) (blocked bool) {
	if len(r.txns.order) == 0 {
		return false
	}
	age := lockWaitTimeout
	if h.Background {
		age = slowLockAge
	}
	cutoff := r.table.cfg.Physical.Monotonic() - age
	if r.txns.order[0].since >= cutoff {
		return false
	}
	r.latches.LocksOver(h, func(lock *latch.Hold) {
		id, _ := lock.Owner.(txnID)
		for _, l := range r.txns.held[id] {
			blocked = blocked || &l.w.hold == lock && l.since < cutoff && l.endedBy == nil
		}
	})
	return blocked
}

// hasOldLock is blockedByOldLock for a read.
func (r *Replica) hasOldLock(c kv.Check) bool {
	return len(r.txns.order) > 0 && r.blockedByOldLock(&latch.Hold{Reads: []latch.Span{spanOf(c)}})
}

// acquire acquires a request's latches, or aborts it if they conflict with an old lock.
func (r *Replica) acquire(h *latch.Hold, op latch.Waiter) {
	if r.blockedByOldLock(h) {
		op.Aborted()
		return
	}
	r.latches.Acquire(h, op)
}

// lockWaitCause describes the locks that a request has stopped waiting for.
func (r *Replica) lockWaitCause() string {
	if len(r.txns.awaited) == 0 {
		return "locked by a transaction that is slow to commit"
	}
	return "locked by a transaction that waits for unavailable " + nameRanges(r.txns.awaited)
}

// latchAllFailed returns the error for a split or merge whose latch wait was aborted.
func (r *Replica) latchAllFailed() error {
	if !r.state.Load().leads() {
		return ErrNotLeader
	}
	return fmt.Errorf("%w: a key is %s", ErrBusy, r.lockWaitCause())
}

// nameRanges names the first few ranges of a list that is not empty.
func nameRanges(list []ids.RangeID) string {
	const maxNames = 8
	if len(list) == 1 {
		return "range " + list[0].String()
	}
	var names []string
	for _, id := range list[:min(len(list), maxNames)] {
		names = append(names, id.String())
	}
	text := "ranges " + strings.Join(names, ", ")
	if len(list) > maxNames {
		text += fmt.Sprintf(" and %d more", len(list)-maxNames)
	}
	return text
}

// stalledRanges maps each range with stalled locks to the ranges that those wait for. It is safe
// for concurrent use.
type stalledRanges struct {
	mu      sync.Mutex
	awaited map[ids.RangeID][]ids.RangeID
	slow    map[ids.RangeID][]kv.Check // see txns.slowKeys
}

// maxSlowSpans limits the result of txns.slowKeys. It joins neighbors if there are more keys.
const maxSlowSpans = 16

// slowKeys returns sorted spans that cover the keys of the locks older than slowLockAge.
func (t *txns) slowKeys(now time.Duration) (spans []kv.Check) {
	var keys []string
	for _, l := range t.order {
		if now-l.since > slowLockAge {
			keys = append(keys, l.w.hold.Keys...)
		}
	}
	slices.Sort(keys)
	for some := range slices.Chunk(keys, (len(keys)-1)/maxSlowSpans+1) {
		spans = append(spans, kv.Check{Key: []byte(some[0]), End: []byte(some[len(some)-1] + "\x00")})
	}
	return spans
}

// setSlowKeys publishes a result of txns.slowKeys.
func (r *Replica) setSlowKeys(spans []kv.Check) {
	if len(spans) == 0 && !r.txns.slow {
		return
	}
	s := &r.table.stalled
	s.mu.Lock()
	defer s.mu.Unlock()
	if r.txns.slow = len(spans) > 0; !r.txns.slow {
		delete(s.slow, r.id)
		return
	}
	if s.slow == nil {
		s.slow = make(map[ids.RangeID][]kv.Check)
	}
	s.slow[r.id] = spans
}

func (s *stalledRanges) slowKeysOf(id ids.RangeID) []kv.Check {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.slow[id]
}

// awaitedRanges returns the ranges that keep the resolver from ending old locks, sorted.
func (t *txns) awaitedRanges(now time.Duration) (list []ids.RangeID) {
	for _, l := range t.order {
		if id := l.awaits.Load(); id != 0 && now-l.since > lockWaitTimeout {
			list = append(list, ids.RangeID(id))
		}
	}
	slices.Sort(list)
	return slices.Compact(list)
}

// setAwaited publishes the ranges that this range's locks wait for.
func (r *Replica) setAwaited(list []ids.RangeID) {
	if slices.Equal(list, r.txns.awaited) {
		return
	}
	r.txns.awaited = list
	s := &r.table.stalled
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(list) == 0 {
		delete(s.awaited, r.id)
		return
	}
	if s.awaited == nil {
		s.awaited = make(map[ids.RangeID][]ids.RangeID)
	}
	s.awaited[r.id] = list
}

// StalledLocks describes the locks on this node that wait for unavailable ranges, or returns "" if
// there are none. It is safe for concurrent use.
func (t *Table) StalledLocks() string {
	s := &t.stalled
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.awaited) == 0 {
		return ""
	}
	var awaited []ids.RangeID
	locked := slices.Sorted(maps.Keys(s.awaited))
	for _, id := range locked {
		awaited = append(awaited, s.awaited[id]...)
	}
	slices.Sort(awaited)
	return fmt.Sprintf("keys in %s locked by transactions that wait for unavailable %s",
		nameRanges(locked), nameRanges(slices.Compact(awaited)))
}
