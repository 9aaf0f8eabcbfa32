package ranges

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// A recount makes a range's estimated statistics exact (write_blind.go). The leader pins the data
// at its applied index, counts the live keys in the background, and proposes the difference from
// the statistics at that index (Replica.correct). It takes no latches. Blind puts that are applied
// meanwhile leave the statistics marked as estimated, and the range is queued again.
//
// Ranges are recounted in the order in which they were queued, within a budget per node. The cost
// is therefore bounded however many ranges have estimates, and a backlog only delays exact key
// counts: garbage collection does not wait for a recount.

const (
	// maxRecountDelay is how long a range stays queued, so that one recount covers many puts. A
	// short GC window shortens it.
	maxRecountDelay = time.Minute
	// recountBytes is the average size of the ranges that a node recounts per maintenance step.
	// Scanning that much takes about 1% of a core.
	recountBytes = 8 << 20
	// recountBytesPerWrite lowers that on a busy node. Its puts soon make the statistics estimates
	// again, so a recount must cost less than the lookups that those puts save.
	recountBytesPerWrite = 2 << 10
	// minRecountBytes is the minimum charge for a range, which limits the pinned iterators.
	minRecountBytes = 256 << 10
)

// recountQueue holds the ranges with estimated statistics, ordered by due time. Each replica
// appears at most once. It is safe for concurrent use.
type recountQueue struct {
	mu   sync.Mutex
	list []recountEntry

	budget    scanBudget
	running   atomic.Int32
	completed atomic.Uint64
}

type recountEntry struct {
	id ids.RangeID
	at time.Duration
}

func (q *recountQueue) add(e recountEntry) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.list = append(q.list, e)
}

// next removes the first range from the queue. It returns false if no range is due.
func (q *recountQueue) next(now time.Duration) (ids.RangeID, bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.list) == 0 || q.list[0].at > now {
		return 0, false
	}
	id := q.list[0].id
	q.list = q.list[1:]
	return id, true
}

// queueRecount queues the range if its statistics are estimated. It must run on the Raft worker.
func (r *Replica) queueRecount(s *state) {
	if !s.data.Stats.Estimated() || r.maint.recountQueued || !s.leads() {
		return
	}
	r.maint.recountQueued = true
	t := r.table
	delay := min(t.cfg.GCWindow/2, maxRecountDelay)
	t.recounts.add(recountEntry{r.id, t.cfg.Physical.Monotonic() + delay})
}

// startRecounts starts the recounts that are due, within the budget of one maintenance step.
func (t *Table) startRecounts() {
	q, now := &t.recounts, t.cfg.Physical.Monotonic()
	bytes := recountBytes * t.cfg.scanScale()
	if writes := t.activity.writes.Load(); writes > 0 && t.isBusy(writes) {
		bytes = min(bytes, writes*recountBytesPerWrite)
	}
	q.budget.refill(bytes)
	if q.running.Load() > 0 {
		return
	}
	for q.budget.available() {
		id, ok := q.next(now)
		if !ok {
			return
		}
		r := t.loaded(id)
		if r == nil {
			continue
		}
		if err := r.enqueue(multiraft.TaskFunc(r.recount), 0); err != nil {
			q.add(recountEntry{id, now}) // the inbox is full, so retry in a later step
			return
		}
		if s := r.state.Load(); s.leads() && s.data.Stats.Estimated() {
			q.budget.spend(max(s.size(), minRecountBytes))
		}
	}
}

// recount starts a recount. It must run on the Raft worker, where the engine's data matches the
// published state.
func (r *Replica) recount() {
	t, s := r.table, r.state.Load()
	if r.maint.recounting {
		return
	}
	if !s.leads() || !s.data.Stats.Estimated() {
		r.maint.recountQueued = false
		return
	}
	r.maint.recounting = true
	view, err := t.pinView()
	if err != nil {
		r.recounted(s, mvcc.Stats{}, err)
		return
	}
	t.recounts.running.Add(1)
	r.scanOffWorker(func() func() {
		defer t.recounts.running.Add(-1)
		exact, err := mvcc.Recount(view, s.desc.GetStart(), s.desc.GetEnd(), s.data.Stats)
		err = errors.Join(err, view.it.Close())
		return func() { r.recounted(s, exact, err) }
	})
}

// recounted corrects the statistics, given their exact values in the earlier state s. The range is
// queued again in case the correction is not applied.
func (r *Replica) recounted(s *state, exact mvcc.Stats, err error) {
	if err != nil {
		r.table.cfg.Logger.Error("cannot recount the keys of a range", "range", r.id, "error", err)
	} else {
		delta := mvcc.Delta{Stats: exact}
		delta.Sub(mvcc.Delta{Stats: s.data.Stats})
		r.correct(s.position(), delta, func() {
			r.table.recounts.completed.Add(1)
			r.blind.reset()
		})
	}
	r.maint.recountQueued, r.maint.recounting = false, false
	r.queueRecount(r.state.Load())
}
