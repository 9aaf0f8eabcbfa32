package ranges

import (
	"cmp"
	"slices"
	"sort"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/interval"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// changeBuffer holds the recent changes of a watched range. The leader feeds it applied batches.
// The buffer sorts the changes by version and releases those at or below the closed timestamp,
// where no more can appear (closed_timestamp.go). All watches of the range read from one ring of
// released changes, so a slow watcher uses no memory, and a write visits only those that cover its
// key. A watch that falls behind the ring reads from the store (watch_catchup.go).
//
// A buffer starts at a clock reading. Changes above it are applied later and reach the ring.
// Changes at or below it are all in the store once the buffer has closed its start. Versions may be
// applied out of order.
//
// A buffer is tied to one term and one set of bounds. A change to either closes the buffer and ends
// its watches, whose clients resume elsewhere. Splits, merges, transfers and failovers thus share
// one code path.
//
// Each applied entry advances the closed timestamp. In an idle range, the buffer closes the current
// time on demand (closeIdle), so idle watches cause no background work.
type changeBuffer struct {
	r    *Replica
	term ids.Term
	// oldest is the lowest position at which a watch may attach, even if the ring reaches further
	// back (ingest.raiseThreshold). It is owned by the Raft worker.
	oldest hlc.Timestamp

	scheduled  atomic.Bool // a release job is pending
	confirming atomic.Bool // a ReadIndex or a passingClose is in flight
	passing    atomic.Bool // passed is not empty

	mu     sync.Mutex
	start  hlc.Timestamp // the ring has every change in (start, closed]
	closed hlc.Timestamp
	ring   []mvcc.Change // sorted by version
	bytes  int           // size of ring

	// passed holds the locks whose keys are exempt from closed (watch_locks.go). Only the Raft
	// worker changes it, so the worker reads it without mu.
	passed map[*locks]passedLock

	indexes []*changeIndex // catch-up indexes for changes older than the ring

	applied   [][]byte // applied batches not yet decoded
	logClosed hlc.Timestamp
	open      []mvcc.Change // changes above closed, unsorted

	watches   interval.Index[*Watch]
	unwatched time.Duration // when the last watch ended, or the buffer began
	early     []*Watch      // watches waiting for closed to reach start
	ended     bool
	used      uint64 // changeBuffers.clock at the last read, for LRU eviction
	tried     hlc.Timestamp
}

const (
	// maxRingBytes limits one range's ring.
	maxRingBytes = 4 << 20
	// MaxChangeBufferBytes limits all rings and indexes on a node.
	MaxChangeBufferBytes = 256 << 20
	// bufferLinger is how long a buffer outlives its last watch. A consumer that polls then resumes
	// from the ring, instead of scanning its span each time.
	bufferLinger = 30 * time.Second
)

func newChangeBuffer(r *Replica, s *state) *changeBuffer {
	t := &changeBuffer{
		r: r, term: s.lead.term, start: r.table.cfg.Clock.Peek(), closed: s.closed,
		unwatched: r.table.cfg.Physical.Monotonic(),
	}
	t.logClosed = t.closed
	r.table.buffers.add(t)
	r.revisit() // in case its first watch is refused
	return t
}

// feedChanges passes applied batches to the change buffer. It runs on the Raft worker before the
// writes are retracted, so the buffer is complete whenever no write is in flight.
func (r *Replica) feedChanges(batches [][]byte, closed hlc.Timestamp) {
	t := r.changes
	t.mu.Lock()
	t.applied = append(t.applied, batches...)
	t.logClosed = max(t.logClosed, closed)
	t.mu.Unlock()
}

// isWatched reports whether the buffer has a watch, and otherwise since when it has had none.
func (t *changeBuffer) isWatched() (watched bool, since time.Duration) {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.watches.Len() > 0, t.unwatched
}

// closeUnwatched closes a buffer that has had no watch for bufferLinger. It must run on the Raft
// worker.
func (r *Replica) closeUnwatched() {
	switch watched, since := r.changes.isWatched(); {
	case watched:
	case r.table.cfg.Physical.Monotonic()-since >= bufferLinger:
		r.closeChanges()
	default:
		r.revisit()
	}
}

// scheduleRelease releases the applied changes in a job, off the Raft worker. An entry that
// resolves locks does not close their timestamps, so the job also tries to close the current time
// if changes are still waiting.
func (t *changeBuffer) scheduleRelease() {
	if t.scheduled.CompareAndSwap(false, true) {
		t.r.table.cfg.Execute(func() {
			t.scheduled.Store(false)
			t.advance(0)
			t.mu.Lock()
			waits := len(t.early)+len(t.open) > 0
			t.mu.Unlock()
			if now, err := t.r.table.cfg.Clock.Now(); waits && err == nil {
				t.closeIdle(now)
			}
		})
	}
}

// closeChanges closes the change buffer, if any, and ends its watches. It must run on the Raft
// worker.
func (r *Replica) closeChanges() {
	t := r.changes
	if t == nil {
		return
	}
	r.changes = nil
	t.mu.Lock()
	woken := t.early
	t.ended, t.early = true, nil
	t.watches.All(func(w *Watch) {
		if w.entry = nil; w.idle {
			w.idle, w.at = false, max(w.at, t.closedFor(w))
			woken = append(woken, w)
		}
	})
	t.watches, t.applied, t.open = interval.Index[*Watch]{}, nil, nil
	t.free()
	t.mu.Unlock()
	r.table.buffers.remove(t)
	wake(woken)
}

// advance releases the applied changes up to the log's closed timestamp or now, whichever is
// higher.
func (t *changeBuffer) advance(now hlc.Timestamp) {
	t.mu.Lock()
	woken := t.release(now)
	t.mu.Unlock()
	wake(woken)
	t.r.table.buffers.trim()
}

// release decodes and sorts the applied batches and moves the closed changes into the ring. It
// returns the watches to wake.
func (t *changeBuffer) release(now hlc.Timestamp) (woken []*Watch) {
	if t.ended {
		return nil
	}
	for i, batch := range t.applied {
		var err error
		if t.open, err = mvcc.AppendChanges(t.open, batch); err != nil {
			t.r.table.cfg.Logger.Error("cannot decode applied changes", "range", t.r.id, "error", err)
		}
		t.applied[i] = nil
	}
	t.applied = t.applied[:0]
	before := t.closed
	t.closed = max(t.closed, t.logClosed, now)
	complete := max(t.start, before) // no change at or below this belongs in the ring
	if len(t.passed) > 0 {
		complete = t.start
	} else if before == t.closed {
		return nil
	}
	mvcc.SortChanges(t.open)
	n := sort.Search(len(t.open), func(i int) bool { return t.open[i].Timestamp > t.closed })
	late := -1 // where in the ring the changes of a passed lock begin
	if n > 0 && len(t.passed) > 0 && t.open[0].Timestamp <= before {
		first := t.open[0].Timestamp
		late = sort.Search(len(t.ring), func(i int) bool { return t.ring[i].Timestamp >= first })
	}
	for i := range t.open[:n] {
		c := &t.open[i]
		if c.Timestamp <= complete {
			continue // watches read changes at or below start from the store
		}
		t.ring = append(t.ring, *c)
		t.addBytes(c.Bytes())
		woken = t.match(c, before, woken)
	}
	if late >= 0 {
		mvcc.SortChanges(t.ring[late:])
	}
	rest := copy(t.open, t.open[n:])
	clear(t.open[rest:])
	t.open = t.open[:rest]
	if t.closed >= t.start {
		woken = append(woken, t.early...)
		t.early = nil
	}
	t.shrink()
	t.expireIndexes()
	return woken
}

// match appends the idle watches that cover c to woken.
func (t *changeBuffer) match(c *mvcc.Change, before hlc.Timestamp, woken []*Watch) []*Watch {
	t.watches.Containing([][]byte{c.Key}, func(w *Watch) {
		if w.idle && c.Timestamp > w.at && c.Timestamp <= w.limit {
			w.idle, w.at = false, max(w.at, before)
			woken = append(woken, w)
		}
	})
	return woken
}

// shrink keeps the ring within its limit, dropping whole versions at a time.
func (t *changeBuffer) shrink() {
	n, left := 0, t.bytes
	for n < len(t.ring) && (left > maxRingBytes || n > 0 &&
		t.ring[n].Timestamp == t.ring[n-1].Timestamp) {
		left -= t.ring[n].Bytes()
		n++
	}
	t.drop(n)
}

// drop removes the n oldest changes from the ring.
func (t *changeBuffer) drop(n int) {
	if n == 0 {
		return
	}
	gone := 0
	for i := range t.ring[:n] {
		gone += t.ring[i].Bytes()
	}
	t.start = max(t.start, t.ring[n-1].Timestamp)
	clear(t.ring[:n])
	if t.ring = t.ring[n:]; len(t.ring) == 0 {
		t.ring = nil
	}
	t.addBytes(-gone)
}

// free drops the ring and the indexes.
func (t *changeBuffer) free() {
	t.drop(len(t.ring))
	t.dropIndexes(func(*changeIndex) bool { return true })
}

func (t *changeBuffer) addBytes(bytes int) {
	t.bytes += bytes
	t.r.table.buffers.bytes.Add(int64(bytes))
}

// closeIdle closes the current time in an idle range, in effect by performing an empty read. now
// must have been read from the clock before the call. It is safe to close if:
//
//   - No write is in flight, so the buffer has all of this leader's writes at or below now. A write
//     stays announced until it is applied or has failed, and a lock until it is resolved.
//   - No split or merge is in progress, after which another leader could write these keys.
//   - The lease is held at now, so later leaders write above it.
//
// If only the lease is missing, a ReadIndex closes the timestamp later.
func (t *changeBuffer) closeIdle(now hlc.Timestamp) {
	if t.passing.Load() {
		t.closePastLocks()
		return
	}
	r := t.r
	s := r.state.Load()
	if !s.leads() || s.lead.term != t.term || s.frozen() || !r.nothingInFlight() {
		return
	}
	if !r.holdsLease(t.term, now) && !canary.On(canary.WatchResolvesUnconfirmed) {
		t.closeByReadIndex()
		return
	}
	if !r.leadsIn(t.term) {
		return
	}
	t.advance(now)
}

// nothingInFlight reports whether no write, split or merge in flight can take effect at or below an
// earlier clock reading.
func (r *Replica) nothingInFlight() bool {
	return r.inFlight.splits.Load() == 0 &&
		(r.inFlight.writes.Load() == 0 || canary.On(canary.TailForgetsFlight))
}

// closeByReadIndex closes the current time after a quorum confirms leadership.
func (t *changeBuffer) closeByReadIndex() {
	if !t.confirming.CompareAndSwap(false, true) {
		return
	}
	err := t.r.enqueue(multiraft.TaskFunc(func() {
		now := t.r.closable()
		if t.r.changes != t || !t.r.nothingInFlight() {
			t.confirming.Store(false)
			return
		}
		t.r.group().Read(&idleClose{t, now})
	}), 0)
	if err != nil {
		t.confirming.Store(false)
	}
}

// idleClose advances the closed timestamp when the ReadIndex started by closeByReadIndex completes.
type idleClose struct {
	t   *changeBuffer
	now hlc.Timestamp
}

// ReadReady advances the closed timestamp to the time at which the ReadIndex started.
func (p *idleClose) ReadReady(err error) {
	p.t.confirming.Store(false)
	if err == nil && p.t.r.changes == p.t && p.t.r.leadsIn(p.t.term) {
		p.t.advance(p.now)
	}
}

// changeBuffers tracks all change buffers on a node.
type changeBuffers struct {
	limit atomic.Int64 // Config.ChangeBufferBytes

	watches   atomic.Int64
	bytes     atomic.Int64
	catchUps  atomic.Uint64 // pages read from the store
	visited   atomic.Uint64 // engine keys visited by catch-up scans
	clock     atomic.Uint64 // logical clock for changeBuffer.used
	scanSlots chan struct{} // limits concurrent scans
	loadSlots chan struct{} // limits the pages that are being loaded, and not yet reserved

	mu  sync.Mutex
	all map[*Replica]*changeBuffer
}

func (l *changeBuffers) add(t *changeBuffer) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.all == nil {
		l.all = make(map[*Replica]*changeBuffer)
	}
	l.all[t.r] = t
}

func (l *changeBuffers) remove(t *changeBuffer) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.all, t.r)
}

// of returns a replica's buffer for term, or nil.
func (l *changeBuffers) of(r *Replica, term ids.Term) *changeBuffer {
	l.mu.Lock()
	defer l.mu.Unlock()
	if t := l.all[r]; t != nil && t.term == term {
		return t
	}
	return nil
}

func (l *changeBuffers) list() (all []*changeBuffer) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, t := range l.all {
		all = append(all, t)
	}
	return all
}

// trim frees the least recently used buffers while the total size is over the limit.
func (l *changeBuffers) trim() {
	limit := min(cmp.Or(l.limit.Load(), MaxChangeBufferBytes), MaxChangeBufferBytes)
	if l.bytes.Load() <= limit {
		return
	}
	all := l.list()
	used := make(map[*changeBuffer]uint64, len(all))
	for _, t := range all {
		t.mu.Lock()
		used[t] = t.used
		t.mu.Unlock()
	}
	slices.SortFunc(all, func(a, b *changeBuffer) int {
		return cmp.Or(cmp.Compare(used[a], used[b]), cmp.Compare(a.r.id, b.r.id))
	})
	for _, t := range all {
		if l.bytes.Load() <= limit-limit/8 {
			return
		}
		t.mu.Lock()
		t.free()
		t.mu.Unlock()
	}
}
