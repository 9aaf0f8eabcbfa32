package ranges

import (
	"cmp"
	"maps"
	"slices"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Cross-range transactions use two-phase commit, and the txn files implement a participant range.
// The client coordinates; client/core/txn.go has the correctness argument for the whole protocol.
//
//	lock     (prepare) Each written range locks its keys and returns a timestamp.
//	         The highest of these is the commit timestamp C. See txn_prepare.go.
//	refresh  Ranges that were only read validate those reads. See txn_read.go.
//	decide   The range of the anchor, one of the written keys, writes the commit
//	         record and turns its own locks into versions in the same entry.
//	         This is the commit point. See txn_decide.go.
//	resolve  The other ranges turn their locks into versions at C. The record is
//	         then deleted.
//
// In a parallel commit, the last lock is the commit point instead. See txn_staged.go.
//
// A lock is a latch that outlives its request. Its hold blocks writes, and its announcement in the
// stripes makes it visible to lease reads. It is also stored on disk (mvcc.Lock), and a new leader
// loads all locks before serving.
//
// Rules for locks:
//
//   - Splits, merges and GC pages latch their span and therefore wait for locks. A range with locks
//     keeps its bounds, and a locked key's newest version does not change, except through the other
//     additions that share its lock (txn_counter.go).
//   - A transaction that holds locks never waits for a request that may be waiting for locks
//     (latch.Latches.Lock), except for a drain that waits only for older transactions.
//   - Lock waits are bounded: requests blocked on an old lock are aborted (txn_stalled.go).
//
// Rules for reads:
//
//   - A lock at timestamp f becomes a version at C >= f. A read at or above f therefore waits for
//     the lock and never reads below it.
//   - If another range has a faster clock, C may be above the timestamp of a read that started
//     after the transaction was acknowledged. The local clock advances to C before the versions are
//     written, so later reads are above it. A read that fixed its timestamp earlier sees in
//     inFlight.resolved that a transaction committed above it. It then raises its timestamp to C
//     and restarts, once (read.awaitsCommits). Once is enough: any transaction acknowledged before
//     the read already had its locks here, at or below the read's first timestamp, and the read has
//     waited for them.

// txnID identifies one attempt of a transaction.
type txnID struct{ client, sequence uint64 }

func txnOf(id kv.Identity) txnID { return txnID{id.Client, id.Sequence} }

func (a txnID) compare(b txnID) int {
	return cmp.Or(cmp.Compare(a.client, b.client), cmp.Compare(a.sequence, b.sequence))
}

// locks holds the keys locked by one request of a transaction. It is owned by the Raft worker.
type locks struct {
	w       *write // keeps its hold and announcements until the locks are resolved
	id      txnID
	list    []mvcc.Lock   // one per element of w.ops
	since   time.Duration // when the locks were evaluated or loaded
	asked   time.Duration // when Config.ResolveTxn was last called
	awaits  atomic.Uint64 // the range that last left the resolver without a response, or 0
	applied bool
	counted bool     // its shared locks were entered in txns.counters
	hidden  bool     // an earlier leader failed to load these locks; see restoreTxns
	endedBy *endTxn  // the request that is resolving them, if any
	waits   []func() // run when the pending entry is applied or fails
}

func (l *locks) at() hlc.Timestamp { return l.w.hold.Timestamp }

// txnRecord is the commit or abort record of a transaction anchored in this range.
type txnRecord struct {
	mvcc.Record
	since, asked time.Duration
	applied      bool
	obsolete     bool     // no longer needed, and can be deleted
	waits        []func() // run when the record is applied or fails
}

// txns is the leader's state for transactions with locks or a record in its range. It is empty on
// followers.
type txns struct {
	held     map[txnID][]*locks
	records  map[txnID]*txnRecord
	order    []*locks // sorted by timestamp
	count    int      // number of locked keys
	counters sharedCounters
	obsolete []*txnRecord
	awaited  []ids.RangeID // see setAwaited
	// reserved lists the reservations. Released ones stay until the next check.
	reserved []*reservation
	// Brief reservations are refused until the monotonic time briefAfter.
	briefAfter time.Duration
	scheduled  bool // the range is queued for Table.CheckTransactions
	slow       bool // setSlowKeys has published some keys
}

func (t *txns) empty() bool {
	return len(t.held) == 0 && len(t.records) == 0 && len(t.reserved) == 0
}

func (t *txns) add(l *locks) {
	if t.held == nil {
		t.held = make(map[txnID][]*locks)
	}
	t.held[l.id] = append(t.held[l.id], l)
	t.order = append(t.order, l)
	t.count += len(l.list)
}

// remove forgets locks that were resolved or never applied.
func (t *txns) remove(l *locks) {
	rest := t.held[l.id][:0]
	for _, o := range t.held[l.id] {
		if o != l {
			rest = append(rest, o)
		}
	}
	if t.held[l.id] = rest; len(rest) == 0 {
		delete(t.held, l.id)
	}
	t.count -= len(l.list)
	l.list = nil
	// Locks mostly end in order, so the search is short.
	switch i := slices.Index(t.order, l); {
	case i == 0:
		t.order = t.order[1:]
	case i > 0:
		t.order = slices.Delete(t.order, i, i+1)
	}
	if len(t.order) == 0 {
		t.order = nil
	}
}

// lowest returns the lowest lock timestamp, or 0 if there are no locks. All pending transactional
// writes in this range will be at or above it.
func (t *txns) lowest() hlc.Timestamp {
	if len(t.order) == 0 {
		return 0
	}
	return t.order[0].at()
}

func (t *txns) note(o *txnRecord) {
	if t.records == nil {
		t.records = make(map[txnID]*txnRecord)
	}
	t.records[txnOf(o.Identity)] = o
}

// inOrder returns the records in a deterministic order, so that simulations are reproducible.
func (t *txns) inOrder() []*txnRecord {
	if len(t.records) == 0 {
		return nil
	}
	return slices.SortedFunc(maps.Values(t.records), func(a, b *txnRecord) int {
		return txnOf(a.Identity).compare(txnOf(b.Identity))
	})
}

// clip forgets the records that moved to the right half of a split. No locks move, because a split
// waits for them.
func (t *txns) clip(d *metapb.RangeDescriptor) {
	for id, o := range t.records {
		if !d.Holds(o.Anchor) {
			delete(t.records, id)
			o.obsolete = true // the right half is now responsible for deleting it
		}
	}
	t.obsolete = slices.DeleteFunc(t.obsolete, func(o *txnRecord) bool {
		return !d.Holds(o.Anchor)
	})
}

// abandonTxns discards all transaction state when leadership ends. The next leader loads it from
// disk.
func (r *Replica) abandonTxns() {
	all, records := r.txns.order, r.txns.inOrder()
	r.setAwaited(nil)
	r.setSlowKeys(nil)
	r.txns = txns{}
	for _, l := range all {
		if l.list != nil {
			l.w.retract()
			runWaiters(&l.waits)
		}
	}
	for _, o := range records {
		runWaiters(&o.waits)
	}
}

// cloneRecords copies all records for the leader of the range that absorbs this one.
func (t *txns) cloneRecords() (list []*txnRecord) {
	for _, o := range t.inOrder() {
		list = append(list, &txnRecord{
			Record: o.Record, since: o.since, applied: true, obsolete: o.obsolete,
		})
	}
	return list
}

// takeRecords adopts the records of an absorbed range. A leader that did not drive the merge loads
// them from disk instead.
func (r *Replica) takeRecords(list []*txnRecord) {
	for _, o := range list {
		r.txns.note(o)
		if o.obsolete {
			o.obsolete = false
			r.txns.markObsolete(o)
		}
	}
	r.scheduleTxnCheck()
}

// loadedLock is a lock from disk, with the newest version of its key.
type loadedLock struct {
	mvcc.Lock
	newest mvcc.Newest
	value  int64 // if the lock is shared
}

// loadTxns loads the locks and records off the Raft worker before a new leader starts serving. They
// cannot change in the meantime, because all entries of earlier terms are applied and this leader
// has not written yet.
func (r *Replica) loadTxns(term ids.Term) {
	if r.maint.loading == term {
		return
	}
	r.maint.loading = term
	start, end := r.descriptor().GetStart(), r.descriptor().GetEnd()
	r.offWorker(func() func() {
		loaded, records, err := readTxns(r.table.cfg.Store.State().DB(), start, end)
		return func() {
			s := r.state.Load()
			if s.lead.term != term || !s.lead.isLeader || s.lead.ready || s.destroyed {
				return
			}
			if err != nil {
				// The range stays unavailable until a retry succeeds or another replica becomes
				// leader.
				r.table.cfg.Logger.Error("failed to load transaction locks", "range", r.id, "error", err)
				r.maint.loading = 0
				r.revisit()
				return
			}
			r.restoreTxns(loaded, records)
			r.serve()
			r.leaderApplied(s, false)
			r.advanceMerge()
		}
	})
}

func readTxns(
	db mvcc.Reader, start, end []byte,
) (loaded []loadedLock, records []mvcc.Record, err error) {
	list, records, err := mvcc.Txns(db, start, end)
	if err != nil || len(list) == 0 {
		return nil, records, err
	}
	it, err := mvcc.NewIterator(db, start, end)
	if err != nil {
		return nil, nil, err
	}
	for _, l := range list {
		var p mvcc.Probe
		if p, err = it.Probe(l.Key, kv.Identity{}); err != nil {
			break
		}
		next := loadedLock{Lock: l, newest: p.Newest}
		if l.Shared {
			if next.value, err = counterOf(it, l.Key); err != nil {
				break
			}
		}
		loaded = append(loaded, next)
	}
	if closeErr := it.Close(); err == nil {
		err = closeErr
	}
	return loaded, records, err
}

// restoreTxns adopts the locks and records written by earlier leaders.
//
// A leader never closes a timestamp at or above a lock that it knows. Older releases, however,
// skipped loading locks that the statistics did not count. Such a lock is hidden: its timestamp may
// be closed, so its version cannot be written there.
func (r *Replica) restoreTxns(loaded []loadedLock, records []mvcc.Record) {
	now, closed := r.table.cfg.Physical.Monotonic(), r.state.Load().closed
	slices.SortStableFunc(loaded, func(a, b loadedLock) int { return cmp.Compare(a.At, b.At) })
	for _, from := range loaded {
		if from.Shared {
			r.txns.counters.add(from.Lock, newSums(from.newest, from.value))
		}
	}
	loaded = slices.DeleteFunc(loaded, func(l loadedLock) bool { return l.CommittedAt != 0 })
	var l *locks
	for i := range loaded {
		from := &loaded[i]
		id := txnOf(from.Version.Identity)
		if l == nil || l.id != id || l.at() != from.At {
			w := &write{pendingWrite: pendingWrite{r: r}}
			l = &locks{w: w, id: id, since: now, applied: true, hidden: from.At <= closed}
			w.locks, w.undo = l, w.oneUndo[:0]
			w.hold.Exclusive, w.hold.Owner, w.hold.Timestamp = true, id, from.At
			w.hold.Rank = from.At // above the floor, which is not stored
		}
		v := &from.Version
		l.w.ops = append(l.w.ops, op{
			key: from.Key, name: string(from.Key), value: v.Value, tombstone: v.Tombstone,
			identity: v.Identity, newest: from.newest,
		})
		l.w.hold.Keys = append(l.w.hold.Keys, string(from.Key))
		if from.Shared {
			l.w.hold.Blind = append(l.w.hold.Blind, string(from.Key))
		}
		l.list = append(l.list, from.Lock)
		if i+1 < len(loaded) && loaded[i+1].At == from.At &&
			txnOf(loaded[i+1].Version.Identity) == id {
			continue
		}
		for j := range l.w.ops {
			l.w.announceLock(l.w.ops[j].key)
		}
		r.txns.add(l)
		r.latches.Acquire(&l.w.hold, restored{})
	}
	for i := range records {
		r.txns.note(&txnRecord{Record: records[i], since: now, applied: true})
	}
	r.scheduleTxnCheck()
}

// restored is the no-op waiter for holds restored from disk.
type restored struct{}

func (restored) Granted() {}
func (restored) Aborted() {}
