package ranges

import (
	"cmp"
	"fmt"
	"math"
	"slices"
	"sort"
	"strconv"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Shared locks. An addition in a lock request stores its delta, so that other transactions can lock
// the same counter for theirs. To every other request a shared lock is a lock like any other.
// txn_share.go decides which requests share, and how the others get their turn.
//
// # Versions are written in commit order
//
// A version holds a sum, so the version at C needs every addition that commits at or below C. A
// lock at f commits at or above f. A committed addition is therefore written only if no undecided
// lock on its key is at or below its C. Otherwise its lock is marked as committed, on disk, and
// waits in the counter's queue. The clock has passed C by then, so no later lock can delay it.
// Additions with the same C share a version, which keeps all their write IDs.
//
// Invariant: every queued addition has an undecided lock at or below its C on the same key, at
// every index of the log. The entry that resolves a lock also writes all that it was the last to
// delay. A queued addition thus needs no latch and no announcement: that other lock already blocks
// reads at C, and holds back the closed timestamp, splits, merges and garbage collection.
//
// Three things look for a version that the other lock does not hide, so they search the queue too:
// a request that repeats a commit (committedAt), the guard of a single-use request (hasAdditionOf),
// and the refresh of the transaction that owns the other lock (firstQueued).
//
// # A shared addition cannot fail
//
// The lock is shared only if the sum fits whichever of the pending additions commit, and if the
// addition keeps the counter's expiry and marks. The lock's response, on which a parallel commit
// relies, is therefore the same whichever version is the newest.
//
// # Order
//
// Additions commute, so their timestamps need not agree with the order of their transactions, and
// with skewed clocks they do not: one may be acknowledged at 200 before another begins that commits
// at 90. A read at 100 is a consistent snapshot, as for any two keys, but it is not linearizable.
// Every request that promises more sees the counter at a moment without shared locks. Validations,
// quiet checks and other writes require that of all locks, and a get waits for such a moment
// (read.awaitsDrain).

// Limits on what one entry may have to write for the additions that a slow lock has delayed. Beyond
// them, an addition needs an exclusive lock.
const (
	maxCounterBytes  = 1 << 20
	maxCountersBytes = maxResolveBytes // of a range
	additionOverhead = 64
)

// sharedCounters holds the keys of a range that have shared locks. It is owned by the Raft worker.
type sharedCounters struct {
	byKey map[string]*sharedCounter
	bytes int
}

// sharedCounter is a key with shared locks. Its sums and lists include the entries in flight.
type sharedCounter struct {
	sums
	key       []byte
	name      string
	undecided []*addition // sorted by lock timestamp
	queue     []*addition // sorted by commit timestamp

	// These also have the additions whose last entry is still in flight.
	byTxn    map[txnID]*addition
	byClient map[uint64]int
	bytes    int
}

// sums is a counter's newest version, and the bounds of those that may follow.
type sums struct {
	newest           mvcc.Newest
	value, low, high int64
}

// addition is one shared lock.
type addition struct {
	lock    mvcc.Lock
	counter *sharedCounter
	delta   int64
	bytes   int
}

func newSums(newest mvcc.Newest, value int64) sums {
	return sums{newest: newest, value: value, low: value, high: value}
}

// fits reports whether every possible sum stays in range with one more addition.
func (s *sums) fits(delta int64) bool {
	if canary.On(canary.AddsOverflow) {
		return !overflows(s.value, delta)
	}
	return !overflows(s.low, delta) && !overflows(s.high, delta)
}

func overflows(n, delta int64) bool {
	return delta > 0 && n > math.MaxInt64-delta || delta < 0 && n < math.MinInt64-delta
}

// bound returns the bound that a pending addition moves.
func (s *sums) bound(delta int64) *int64 {
	if delta < 0 {
		return &s.low
	}
	return &s.high
}

func (s *sums) add(delta int64) {
	*s.bound(delta) -= delta
	s.value, s.low, s.high = s.value+delta, s.low+delta, s.high+delta
}

// add enters a shared lock. base counts only if the key has no other.
func (t *sharedCounters) add(lock mvcc.Lock, base sums) {
	a := &addition{lock: lock, counter: t.byKey[string(lock.Key)]}
	a.delta, _ = strconv.ParseInt(string(lock.Version.Value), 10, 64) // see validateIncrement
	if a.counter != nil {
		// The first addition is not charged, so that large transactions do not use up the limit.
		a.bytes = 2*len(lock.Key) + additionOverhead
	} else {
		a.counter = &sharedCounter{
			sums: base, key: slices.Clone(lock.Key), name: string(lock.Key),
			byTxn: make(map[txnID]*addition), byClient: make(map[uint64]int),
		}
		if t.byKey == nil {
			t.byKey = make(map[string]*sharedCounter)
		}
		t.byKey[a.counter.name] = a.counter
	}
	c, id := a.counter, txnOf(lock.Version.Identity)
	c.byTxn[id] = a
	c.byClient[id.client]++
	c.bytes, t.bytes = c.bytes+a.bytes, t.bytes+a.bytes
	*c.bound(a.delta) += a.delta
	a.insert()
}

// insert puts an addition in its counter's list.
func (a *addition) insert() {
	list := &a.counter.undecided
	if a.lock.CommittedAt != 0 {
		list = &a.counter.queue
	}
	i := sort.Search(len(*list), func(i int) bool { return (*list)[i].at() > a.at() })
	*list = slices.Insert(*list, i, a)
}

// at returns the lowest timestamp at which the addition can be written.
func (a *addition) at() hlc.Timestamp { return cmp.Or(a.lock.CommittedAt, a.lock.At) }

func without(list []*addition, a *addition) []*addition {
	return slices.DeleteFunc(list, func(o *addition) bool { return o == a })
}

// forget drops an addition that is in no list.
func (t *sharedCounters) forget(a *addition) {
	c, id := a.counter, txnOf(a.lock.Version.Identity)
	c.bytes, t.bytes = c.bytes-a.bytes, t.bytes-a.bytes
	if c.byClient[id.client]--; c.byClient[id.client] == 0 {
		delete(c.byClient, id.client)
	}
	if delete(c.byTxn, id); len(c.byTxn) == 0 {
		delete(t.byKey, c.name)
	}
	if len(t.byKey) == 0 {
		t.byKey = nil
	}
}

func (t *sharedCounters) find(key []byte, id txnID) *addition {
	if c := t.byKey[string(key)]; c != nil {
		return c.byTxn[id]
	}
	return nil
}

// committedAt returns the commit timestamp of a transaction's addition that may not be a version
// yet, or 0.
func (t *sharedCounters) committedAt(key []byte, id kv.Identity) hlc.Timestamp {
	if a := t.find(key, txnOf(id)); a != nil && !canary.On(canary.AddsQueueUnsearched) {
		return a.lock.CommittedAt
	}
	return 0
}

// hasAdditionOf reports whether a client has an addition to a key that may yet become a version.
func (t *sharedCounters) hasAdditionOf(key string, client uint64) bool {
	c := t.byKey[key]
	return c != nil && c.byClient[client] > 0 && !canary.On(canary.AddsTwice)
}

// firstQueued returns the index of a read that has missed an addition which is queued behind the
// transaction's own lock, or -1.
func (t *txns) firstQueued(id txnID, reads []kv.Check) int {
	for _, l := range t.held[id] {
		for _, key := range l.w.hold.Blind {
			if c := t.counters.byKey[key]; c == nil || len(c.queue) == 0 {
				continue
			}
			if i := slices.IndexFunc(reads, func(c kv.Check) bool {
				return string(c.Key) <= key && key < string(endOf(&c))
			}); i >= 0 {
				return i
			}
		}
	}
	return -1
}

// undoAdditions takes back the shared locks of an entry that will not be applied.
func (l *locks) undoAdditions() {
	t := &l.w.r.txns.counters
	for i := 0; i < len(l.list) && l.counted; i++ {
		if lock := &l.list[i]; lock.Shared {
			a := t.find(lock.Key, l.id)
			a.counter.undecided = without(a.counter.undecided, a)
			*a.counter.bound(a.delta) -= a.delta
			t.forget(a)
		}
	}
	l.counted = false
}

// resolution records what resolving one shared lock has changed.
type resolution struct {
	addition *addition
	lock     mvcc.Lock // as it was before
	sums     sums      // likewise
	written  []*addition
}

// resolveAddition ends a shared lock whose record has been deleted, and writes the additions that
// nothing delays any more. at is the commit timestamp, or 0 to abort.
func (e *endTxn) resolveAddition(a *addition, at hlc.Timestamp) error {
	c, done := a.counter, resolution{addition: a, lock: a.lock, sums: a.counter.sums}
	c.undecided = without(c.undecided, a)
	if at == 0 {
		*c.bound(a.delta) -= a.delta
	} else {
		v := a.lock.Version
		v.Value = strconv.AppendInt(nil, a.delta, 10) // the queue must not keep the request alive
		a.lock = mvcc.Lock{Key: c.key, At: a.lock.At, Version: v, Shared: true, CommittedAt: at}
		a.insert()
	}
	n := len(c.queue)
	if len(c.undecided) > 0 {
		limit := c.undecided[0].at()
		n = sort.Search(n, func(i int) bool { return c.queue[i].at() >= limit })
	}
	if canary.On(canary.AddsOutOfOrder) {
		n = len(c.queue)
	}
	done.written, c.queue = c.queue[:n:n], c.queue[n:]
	e.resolutions = append(e.resolutions, done)
	if at != 0 && !slices.Contains(done.written, a) {
		if err := e.r.putLock(&a.lock); err != nil {
			return err
		}
	}
	return e.writeAdditions(done.written, a)
}

// writeAdditions replaces committed additions with versions. The lock of own is already deleted.
func (e *endTxn) writeAdditions(list []*addition, own *addition) error {
	r, c := e.r, own.counter
	for len(list) > 0 {
		n := sort.Search(len(list), func(i int) bool { return list[i].at() > list[0].at() })
		v := list[0].lock.VersionAt(list[0].at())
		for i, a := range list[:n] {
			if c.add(a.delta); i > 0 && !canary.On(canary.AddsForgetIDs) {
				v.AddWriter(a.lock.Version.Identity)
			}
			if a == own {
				continue
			}
			if err := r.deleteLock(&a.lock); err != nil {
				return err
			}
		}
		v.Value = strconv.AppendInt(nil, c.value, 10)
		rec := &writeResult{at: v.Timestamp, flight: &e.pendingWrite}
		if err := r.stageVersion(&e.pendingWrite, c.name, c.key, v, c.newest, rec); err != nil {
			return err
		}
		c.newest = mvcc.NewestOf(c.key, v)
		for i, a := range list[:n] {
			id := a.lock.Version.Identity
			if i > 0 && !canary.On(canary.AddsForgetIDs) {
				e.undo = append(e.undo, r.recent.record(c.name, c.newest, writeIDOf(id), rec))
			}
			r.recent.noteWriter(id.Client) // a stored lock does not say whether it is a guard
		}
		r.recent.key(c.name).number = counterValue{known: true, n: c.value}
		list = list[n:]
	}
	return nil
}

// undoAdditions takes back the resolutions of an entry that will not be applied.
func (e *endTxn) undoAdditions() {
	for _, done := range slices.Backward(e.resolutions) {
		a, c := done.addition, done.addition.counter
		c.queue = without(slices.Concat(done.written, c.queue), a)
		c.sums, a.lock = done.sums, done.lock
		a.insert()
	}
	e.resolutions = nil
}

// forgetAdditions drops the additions that the applied entry has aborted or written.
func (e *endTxn) forgetAdditions() {
	for _, done := range e.resolutions {
		if done.addition.lock.CommittedAt == 0 {
			e.r.txns.counters.forget(done.addition)
		}
		for _, a := range done.written {
			e.r.txns.counters.forget(a)
		}
	}
}

// undoAdditions takes back what an entry has changed in the counters. Later entries build on that,
// so they must be undone first, and all of them before any request continues, as Replica.flush
// does. No other entry fails while its leader remains: see Replica.forgetRejected.
func (p *proposal) undoAdditions() {
	for _, w := range slices.Backward(p.writes) {
		if s, ok := w.step.(interface{ undoAdditions() }); ok {
			s.undoAdditions()
		}
	}
}

// counterOf returns the value of a key that has a shared lock.
func counterOf(it *mvcc.Iterator, key []byte) (int64, error) {
	newest, v, err := it.Newest(key)
	if err != nil || !newest.Found || newest.Tombstone {
		return 0, err
	}
	n, err := strconv.ParseInt(string(v.Value), 10, 64)
	if err != nil {
		return 0, fmt.Errorf("%w: a shared lock is on a key that is not a counter", mvcc.ErrCorrupt)
	}
	return n, nil
}
