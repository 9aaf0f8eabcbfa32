package ranges

import (
	"errors"
	"sync"
	"sync/atomic"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// A sweep deletes one page of a range's expired keys. It reads the due segments of the expiry index
// off the Raft worker, without latches, and submits what it finds as an ordinary write. That write
// checks each key's newest version like any other, and drops the keys that were written again
// (write.checkExpiry). Followers, watches and statistics need no special case.
//
// Reads do not depend on sweeps, so a backlog only delays deletion events and garbage collection.
// Sweeps are therefore paced for the whole node: they share a budget of work per step, and only
// about two pages are in progress at a time. A range rejoins the end of the queue after each page,
// so its backlog does not hold up other ranges. The budget grows with the rate at which expiring
// keys are written, so that sweeps keep up with any steady load.

// Sweep work is measured in keys read.
const (
	// sweepWork is the budget per step. At four steps a second, it allows 12,000 deletions a
	// second.
	sweepWork = 100_000
	// The costs of a sweep, of one deletion on all replicas, and of reading large values.
	sweepCost        = 256
	deletionCost     = 32
	sweepBytesPerKey = 512

	// sweepKeys is the size of a page, which blocks a Raft worker for well under a millisecond.
	sweepKeys = 224
	// sweepSegments limits the segments of a page.
	sweepSegments = 128
	// sweepQuota limits the deletions in progress on a node. A page counts as at least
	// minSweepWeight.
	sweepQuota     = 2 * sweepKeys
	minSweepWeight = 16
)

// sweepQueue holds the ranges with expiring keys that this node leads, ordered by due time. It is
// safe for concurrent use.
type sweepQueue struct {
	work, quota scanBudget
	written     atomic.Int64 // expiring keys written since the last step

	mu      sync.Mutex
	order   *btree.BTreeG[sweepEntry]
	entries map[ids.RangeID]sweepEntry
	added   uint64
}

type sweepEntry struct {
	due    int64
	number uint64 // breaks ties in the order of arrival
	id     ids.RangeID
}

// schedule sets the wall time of a range's next sweep, or removes the range if due is 0.
func (q *sweepQueue) schedule(id ids.RangeID, due int64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if old, ok := q.entries[id]; ok {
		q.order.Delete(old)
		delete(q.entries, id)
	}
	if due == 0 {
		return
	}
	if q.order == nil {
		q.entries = make(map[ids.RangeID]sweepEntry)
		q.order = btree.NewBTreeGOptions(func(a, b sweepEntry) bool {
			return a.due < b.due || a.due == b.due && a.number < b.number
		}, btree.Options{NoLocks: true})
	}
	q.added++
	e := sweepEntry{due, q.added, id}
	q.entries[id] = e
	q.order.Set(e)
}

// next removes the first range from the queue and reserves the quota for a full page. It returns
// false if no range is due, or the node may not start another sweep.
func (q *sweepQueue) next(clock hlc.Clock) (ids.RangeID, bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.entries) == 0 || !q.work.available() || !q.quota.available() {
		return 0, false
	}
	e, _ := q.order.Min()
	if e.due > clock.Wall() {
		return 0, false
	}
	q.order.Delete(e)
	delete(q.entries, e.id)
	q.work.spend(sweepCost)
	q.quota.spend(sweepKeys)
	return e.id, true
}

// stepSweeps renews the budget and starts the sweeps that are due. It also renews the quota, so
// that a range without a quorum cannot hold up the others.
func (t *Table) stepSweeps() {
	q := &t.sweeps
	q.work.refill(sweepWork + q.written.Swap(0)*(deletionCost+mvcc.SegmentKeys))
	q.quota.refill(sweepQuota)
	t.startSweeps()
}

// startSweeps starts as many sweeps as the node may. It is safe for concurrent use.
func (t *Table) startSweeps() {
	for {
		id, ok := t.sweeps.next(t.cfg.Physical)
		if !ok {
			return
		}
		r := t.loaded(id)
		if r != nil && r.enqueue(multiraft.TaskFunc(r.startSweep), 0) == nil {
			continue
		}
		t.sweeps.quota.spend(-sweepKeys)
		if r != nil {
			t.sweeps.schedule(id, t.cfg.Physical.Wall()+retryMillis)
		}
	}
}

// expirySweep is a sweep in progress.
type expirySweep struct {
	r      *Replica
	index  *expiryIndex
	weight int64 // its part of the node's quota
	before hint  // the state before the page was read
	taken  []dueSegment
	page   mvcc.ExpiryPage
	cursor []byte // the end of what was read
}

// startSweep runs on the Raft worker, with the quota for a full page.
func (r *Replica) startSweep() {
	cfg, s := &r.table.cfg, r.state.Load()
	x := &expirySweep{r: r, index: r.maint.expiry, weight: sweepKeys}
	if !s.leads() || x.index == nil || x.index.sweeping {
		x.setWeight(0)
		return
	}
	x.index.sweeping = true
	now := cfg.Physical.Wall()
	if s.frozen() || cfg.Store.WriteStalled() {
		x.end(false)
		return
	}
	x.before = hint{term: s.lead.term, applied: s.applied}
	x.taken = x.index.take(now, sweepSegments)
	x.page = mvcc.ExpiryPage{At: hlc.New(now, 0), MaxKeys: max(cfg.piece(sweepKeys), 1)}
	cfg.Collect(func() {
		err := x.read()
		r.onWorker(func() { x.write(err) })
	})
}

// read fills the page, off the Raft worker.
func (x *expirySweep) read() (err error) {
	if len(x.taken) == 0 {
		return nil
	}
	it, err := mvcc.NewIterator(x.r.table.cfg.Store.State().DB(), nil, nil)
	if err != nil {
		return err
	}
	for i := 0; i < len(x.taken) && !x.page.Full() && err == nil; i++ {
		d := &x.taken[i]
		var resume []byte
		d.parts, resume, err = x.page.Read(it, d.Start, d.end)
		if x.cursor = d.end; resume != nil {
			x.cursor, d.parts = resume, append(d.parts, mvcc.Segment{Start: resume, Due: d.Due})
		}
	}
	return errors.Join(err, it.Close())
}

// write updates the index and submits the deletions.
func (x *expirySweep) write(err error) {
	r, p := x.r, &x.page
	r.table.sweeps.work.spend(int64(p.Visited + p.Bytes/sweepBytesPerKey))
	if r.maint.expiry != x.index { // the leader or the bounds have changed
		x.setWeight(0)
		return
	}
	x.index.replace(x.taken)
	if x.index.cursor = x.cursor; string(x.cursor) == string(x.index.end) {
		x.index.cursor = nil
	}
	if err != nil {
		r.table.cfg.Logger.Error("cannot read expired keys", "range", r.id, "error", err)
		x.end(false)
		return
	}
	w := &write{hint: x.before, term: x.before.term, expiry: &writeExpiry{sweep: true}}
	w.r, w.req, w.ops = r, &kv.Request{Verb: kv.VerbDelete}, make([]op, 0, len(p.Expired))
	for _, k := range p.Expired {
		// A transaction may keep its key for seconds, which must not delay the others.
		if !r.latches.Locked(string(k.Key)) {
			w.add(op{key: k.Key, tombstone: true, probe: mvcc.Probe{Newest: k.Newest}})
		}
	}
	if len(w.ops) == 0 {
		x.end(len(p.Expired) == 0)
		return
	}
	w.done = func(resp *kv.Response) {
		if resp.Code == kv.CodeOK {
			r.table.metrics.expiredKeys.Add(uint64(len(w.ops)))
			if len(w.ops) == len(p.Expired) {
				p.Expired = nil
			}
		}
		x.end(resp.Code == kv.CodeOK || resp.Code == kv.CodeNotFound)
	}
	r.table.sweeps.work.spend(int64(len(w.ops) * deletionCost))
	x.setWeight(int64(max(len(w.ops), minSweepWeight)))
	w.Run()
}

// end schedules the range's next sweep, after a pause if this one made no progress.
func (x *expirySweep) end(progressed bool) {
	r, index := x.r, x.index
	if r.maint.expiry == index {
		// Unless all keys were deleted, check them again: a write that renewed one may yet fail.
		for _, k := range x.page.Expired {
			index.add(k.Key, k.Newest.Expiry)
		}
		index.compact(&r.state.Load().data.Stats)
		index.sweeping = false
		earliest := r.table.cfg.Physical.Wall()
		if !progressed {
			earliest += retryMillis
		}
		if index.next != 0 {
			r.table.sweeps.schedule(r.id, max(index.next, earliest))
		}
	}
	x.setWeight(0)
}

// setWeight changes the sweep's part of the quota, and starts other sweeps with the rest.
func (x *expirySweep) setWeight(weight int64) {
	x.r.table.sweeps.quota.spend(weight - x.weight)
	x.weight = weight
	x.r.table.startSweeps()
}
