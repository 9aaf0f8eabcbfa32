package ranges

import (
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/latch"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// The transaction resolver cleans up after clients that stop in the middle of a commit. The leader
// tracks the age of each lock and record, and leaves locks alone while their client sends
// heartbeats. For the others, Config.ResolveTxn obtains the decision from the anchor range, or
// applies an existing commit record.

const (
	// A transaction without heartbeats counts as abandoned after abandonedAfter, or after
	// abandonedIfContended if it is blocking a request. A client that was only paused finds its
	// transaction aborted and retries it.
	abandonedAfter       = 2 * time.Second
	abandonedIfContended = 500 * time.Millisecond
	// resolveInterval is the time between attempts to resolve an abandoned transaction.
	resolveInterval = time.Second
	// lockWaitTimeout is the lock age after which waiting requests are aborted, because the commit
	// is slow or the anchor range is unresponsive. They would otherwise block every request behind
	// them.
	lockWaitTimeout = 3 * time.Second
)

// AbandonedTxn describes a transaction that its client did not finish.
type AbandonedTxn struct {
	// Identity is the transaction's write ID. Its floor is below the transaction's versions.
	Identity kv.Identity
	Anchor   []byte
	// Key is a locked key whose decision must be obtained from the anchor. If it is nil, the
	// transaction has committed and the fields below come from its record.
	Key    []byte
	At     hlc.Timestamp
	Others [][]byte // keys in the other ranges with locks
	// Awaits, if set, is called with each range that is needed for the outcome and does not
	// respond. It does not block, and is safe for concurrent use.
	Awaits func(ids.RangeID)
}

// rangeSet is a set of range IDs that is safe for concurrent use.
type rangeSet struct {
	mu  sync.Mutex
	set map[ids.RangeID]struct{}
}

func (t *rangeSet) add(id ids.RangeID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.set == nil {
		t.set = make(map[ids.RangeID]struct{})
	}
	t.set[id] = struct{}{}
}

// take empties the set, and returns its IDs in order.
func (t *rangeSet) take() []ids.RangeID {
	t.mu.Lock()
	set := t.set
	t.set = nil
	t.mu.Unlock()
	if set == nil {
		return nil
	}
	return slices.Sorted(maps.Keys(set))
}

// CheckTransactions resolves abandoned transactions and expires reservations, sessions and keys in
// the ranges that this node leads. It is called four times a second, visits only ranges with such
// state, and is safe for concurrent use.
func (t *Table) CheckTransactions() {
	t.stepSweeps()
	t.heartbeats.expire(t.cfg.Physical.Monotonic())
	for _, id := range t.txnRanges.take() {
		if r := t.loaded(id); r != nil && r.enqueue(multiraft.TaskFunc(r.checkTxns), 0) != nil {
			t.txnRanges.add(id)
		}
	}
}

// scheduleTxnCheck queues the range for CheckTransactions if needed. It must run on the Raft
// worker.
func (r *Replica) scheduleTxnCheck() {
	if !r.txns.scheduled && (!r.txns.empty() || r.hasSessions()) {
		r.txns.scheduled = true
		r.table.txnRanges.add(r.id)
	}
}

func (r *Replica) checkTxns() {
	t := &r.txns
	t.scheduled = false
	if !r.state.Load().leads() {
		return
	}
	now := r.table.cfg.Physical.Monotonic()
	r.setAwaited(t.awaitedRanges(now))
	r.setSlowKeys(t.slowKeys(now))
	for _, l := range append([]*locks(nil), t.order...) {
		if l.list != nil && l.applied && l.endedBy == nil {
			r.checkLocks(l, now)
		}
	}
	threshold := r.state.Load().threshold
	for _, o := range t.inOrder() {
		switch {
		case !o.applied || o.obsolete:
		case !o.Committed && o.At <= threshold:
			t.markObsolete(o)
		case o.Committed && now-o.since > abandonedAfter && now-o.asked > resolveInterval:
			o.asked = now
			r.resolveAbandoned(AbandonedTxn{
				Identity: o.Identity, Anchor: o.Anchor, At: o.At, Others: o.Others,
			})
		}
	}
	r.expireReservations(now)
	r.maintainSessions(now)
	r.sweepTxns()
	r.advance()
	r.scheduleTxnCheck()
}

func (r *Replica) resolveAbandoned(u AbandonedTxn) {
	r.table.metrics.resolved.Add(1)
	r.table.cfg.ResolveTxn(u)
}

func (r *Replica) checkLocks(l *locks, now time.Duration) {
	age, met := now-l.since, l.w.hold.Contended()
	old := age > abandonedAfter || met && age > abandonedIfContended
	if old && now-l.asked > resolveInterval && !r.table.heartbeats.alive(l.id, now) {
		l.asked = now
		id := l.w.ops[0].identity
		id.Operation, id.Floor = 0, l.at()-1
		r.resolveAbandoned(AbandonedTxn{
			Identity: id, Anchor: l.list[0].Anchor, Key: l.w.ops[0].key,
			Awaits: func(other ids.RangeID) { l.awaits.Store(uint64(other)) },
		})
	}
	if age > slowLockAge {
		r.latches.AbortBackground(&l.w.hold)
		if r.changes != nil {
			r.changes.passLocks(l)
		}
	}
	if age > lockWaitTimeout {
		r.latches.AbortWaiters(&l.w.hold)
	}
}

// markObsolete schedules the deletion of a record that will not be queried again.
func (t *txns) markObsolete(o *txnRecord) {
	if !o.obsolete {
		o.obsolete = true
		t.obsolete = append(t.obsolete, o)
	}
}

// recordDeletion is the part of an entry that deletes obsolete records.
type recordDeletion struct {
	pendingWrite
	list []*txnRecord
}

// deleteObsoleteRecords piggybacks the deletion of obsolete records on the open entry.
func (r *Replica) deleteObsoleteRecords() {
	if len(r.txns.obsolete) == 0 {
		return
	}
	d := &recordDeletion{list: r.txns.obsolete}
	d.pendingWrite = pendingWrite{r: r, req: &kv.Request{}, done: func(*kv.Response) {}}
	d.step, r.txns.obsolete = d, nil
	for _, o := range d.list {
		delta, err := mvcc.DeleteRecord(r.open.target(r.table.cfg.Store).Pebble(), &o.Record)
		if err != nil {
			r.table.cfg.Logger.Error("cannot delete a transaction record", "range", r.id, "error", err)
			continue
		}
		r.open.delta.Add(delta)
	}
	r.open.writes = append(r.open.writes, &d.pendingWrite)
}

// ended forgets the deleted records, or requeues them if the entry was not applied.
func (d *recordDeletion) ended(v proposalOutcome) (retained bool) {
	t := &d.r.txns
	for _, o := range d.list {
		switch id := txnOf(o.Identity); {
		case t.records[id] != o: // leadership was lost, or a split moved the record
		case v == applied:
			delete(t.records, id)
		default:
			t.obsolete = append(t.obsolete, o)
		}
	}
	return false
}

// sweep is an empty write that deletes obsolete records in a range with no other writes.
type sweep struct{ pendingWrite }

func (r *Replica) sweepTxns() {
	if len(r.txns.obsolete) == 0 {
		return
	}
	w := &sweep{pendingWrite{r: r, req: &kv.Request{}, done: func(*kv.Response) {}}}
	for _, o := range r.txns.obsolete {
		w.hold.Keys = append(w.hold.Keys, string(o.Anchor))
	}
	r.latches.AcquireRecord(&w.hold, w)
}

// Granted adds an empty write to the open entry, so that closing the entry deletes the records.
func (w *sweep) Granted() {
	r := w.r
	if s := r.state.Load(); !s.leads() || s.frozen() || len(r.txns.obsolete) == 0 {
		r.latches.Release(&w.hold)
		return
	}
	r.open.target(r.table.cfg.Store)
	r.open.writes = append(r.open.writes, &w.pendingWrite)
}

// Aborted leaves the records to the next leader.
func (w *sweep) Aborted() {}

var _ latch.Waiter = (*sweep)(nil)

// During a slow commit, the client sends heartbeats to every node with a replica of a range that it
// writes. While they arrive, no leader on that node treats the transaction as abandoned or expires
// its reservations. Followers record heartbeats too, so they survive a leader change.
//
// Heartbeats are not logged, and safety does not depend on them: the first record in the anchor
// range decides the transaction, whoever writes it.

// maxHeartbeats limits how many transactions have their heartbeats tracked. Beyond the limit,
// heartbeats are ignored and the fixed timeouts apply.
const maxHeartbeats = 65_536

// heartbeats maps each transaction to the monotonic time until which it counts as alive. It is safe
// for concurrent use.
type heartbeats struct {
	mu    sync.Mutex
	until map[txnID]time.Duration
}

// ticketID returns the heartbeats key for a reservation's ticket. It cannot collide with a
// transaction's key, because no transaction has client 0.
func ticketID(ticket uint64) txnID { return txnID{sequence: ticket} }

func (h *heartbeats) extend(id txnID, until time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.until == nil {
		h.until = make(map[txnID]time.Duration)
	}
	if old, known := h.until[id]; known || len(h.until) < maxHeartbeats {
		h.until[id] = max(old, until)
	}
}

func (h *heartbeats) alive(id txnID, now time.Duration) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return now < h.until[id]
}

func (h *heartbeats) expire(now time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	maps.DeleteFunc(h.until, func(_ txnID, until time.Duration) bool { return until <= now })
}

// submitHeartbeat records a transaction heartbeat. It runs on the caller's goroutine, so a busy
// Raft worker cannot delay it.
func (r *Replica) submitHeartbeat(req *kv.Request, done func(*kv.Response)) {
	t := r.table
	ttl := min(req.TTL(), kv.MaxHeartbeatTTL)
	until := t.cfg.Physical.Monotonic() + ttl
	if req.Identity.Client != 0 {
		t.heartbeats.extend(txnOf(req.Identity), until)
	}
	if req.Ticket != 0 {
		t.heartbeats.extend(ticketID(req.Ticket), until)
	}
	done(&kv.Response{ID: req.ID})
}
