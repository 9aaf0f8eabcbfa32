package ranges

import (
	"bytes"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/multiraft"
)

// The log closes no timestamp at or above a lock, so one lock would stop every watch of its range.
// The change buffer therefore passes slow locks: its closed timestamp then holds for all keys but
// theirs. A watch that covers such a key has a limit just below the lock, and never advances beyond
// it. If the transaction commits, its changes enter the ring before the limit is lifted.
//
// Catch-up indexes stay valid, because each ends at or below the limit of the span that it covers.

// passedLock is a set of locks that does not hold back the buffer's closed timestamp.
type passedLock struct {
	keys  [][]byte // sorted
	limit hlc.Timestamp
}

// restrict lowers the limit of a watch that covers one of the keys.
func (p passedLock) restrict(w *Watch) {
	i, _ := slices.BinarySearchFunc(p.keys, w.start, bytes.Compare)
	if i < len(p.keys) && w.holds(p.keys[i]) {
		w.limit = min(w.limit, p.limit)
	}
}

// closedFor returns the timestamp up to which a watch's changes are complete. REQUIRES: t.mu.
func (t *changeBuffer) closedFor(w *Watch) hlc.Timestamp { return min(t.closed, w.limit) }

// setLimit computes the limit of a watch. REQUIRES: t.mu.
func (t *changeBuffer) setLimit(w *Watch) {
	w.limit = hlc.MaxTimestamp
	for _, p := range t.passed {
		p.restrict(w)
	}
}

// passLocks lets the watches of other keys advance beyond l. It runs on the Raft worker.
func (t *changeBuffer) passLocks(l *locks) {
	if _, passed := t.passed[l]; passed {
		return
	}
	p := passedLock{limit: l.at() - 1}
	for _, key := range slices.Sorted(slices.Values(l.w.hold.Keys)) {
		p.keys = append(p.keys, []byte(key))
	}
	t.mu.Lock()
	if t.passed == nil {
		t.passed = make(map[*locks]passedLock)
	}
	t.passed[l] = p
	t.watches.Containing(p.keys, p.restrict)
	t.mu.Unlock()
	t.passing.Store(true)
	t.closePastLocks()
}

// locksEnded resumes the watches that l has limited. It runs on the Raft worker, after the entry
// that resolved l was fed to the buffer.
func (t *changeBuffer) locksEnded(l *locks) {
	p, passed := t.passed[l]
	if !passed {
		return
	}
	t.mu.Lock()
	woken := t.release(0)
	delete(t.passed, l)
	t.watches.Containing(p.keys, func(w *Watch) {
		if w.limit != p.limit {
			return
		}
		if w.idle {
			w.idle, w.at = false, max(w.at, t.closedFor(w))
			woken = append(woken, w)
		}
		t.setLimit(w)
	})
	t.mu.Unlock()
	t.passing.Store(len(t.passed) > 0)
	wake(woken)
}

// closePastLocks closes the current time for all keys without a passed lock. It is safe for
// concurrent use.
func (t *changeBuffer) closePastLocks() {
	if t.confirming.CompareAndSwap(false, true) {
		c := &passingClose{t: t}
		if err := t.r.enqueue(multiraft.TaskFunc(c.start), 0); err != nil {
			c.Aborted()
		}
	}
}

// passingClose takes the steps of a read of the whole range: it fixes a timestamp, confirms
// leadership, and waits for the writes at or below the timestamp. The range has locks when it
// starts, so any split or merge is proposed later, and the new ranges write above the timestamp.
type passingClose struct {
	t  *changeBuffer
	at hlc.Timestamp
}

func (c *passingClose) active() bool { return c.t.r.changes == c.t && c.t.r.leadsIn(c.t.term) }

func (c *passingClose) start() {
	now, err := c.t.r.table.cfg.Clock.Now()
	switch {
	case err != nil || !c.active():
		c.Aborted()
	case len(c.t.passed) == 0:
		c.Aborted()
		c.t.scheduleRelease()
	default:
		c.at = now
		c.t.r.confirm(now, c)
	}
}

// ReadReady continues when leadership is confirmed.
func (c *passingClose) ReadReady(err error) {
	if err != nil || !c.active() {
		c.Aborted()
		return
	}
	r, d := c.t.r, c.t.r.descriptor()
	waits := r.latches.AwaitUnlocked(string(d.GetStart()), string(d.GetEnd()), c.at, c)
	if !waits {
		c.Granted()
	}
}

// Granted closes the timestamp, or stops below the first lock that has not been passed.
func (c *passingClose) Granted() {
	t := c.t
	t.confirming.Store(false)
	if !c.active() {
		return
	}
	for _, l := range t.r.txns.order {
		if _, passed := t.passed[l]; !passed && l.at() <= c.at {
			t.advance(l.at() - 1)
			return
		}
	}
	t.advance(c.at)
	t.scheduleRelease() // for the changes that were applied in the meantime
}

func (c *passingClose) Aborted() { c.t.confirming.Store(false) }
