package ranges

import (
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/multiraft"
)

// With thousands of ranges, a busy node writes to each only every few seconds. Treating a range as
// idle in between would free and rebuild its caches, and send a report, for nearly every write.

const (
	// A node is busy if it evaluated busyWrites writes in the last maintenance step.
	busyWrites = 256
	// busyIdleSteps is the number of maintenance steps between a busy node's checks of a range.
	busyIdleSteps = 16
)

// writeActivity tracks a node's writes. Only Table.Maintain uses step.
type writeActivity struct {
	writes  atomic.Int64 // since the last maintenance step
	busy    atomic.Bool
	written [busyIdleSteps]rangeSet // the ranges that hold recent writes, by ID
	step    int
}

// queueIdleCheck queues the range if it holds recent writes. It must run on the Raft worker.
func (r *Replica) queueIdleCheck() {
	if !r.maint.idleQueued && !r.recent.empty() {
		r.maint.idleQueued = true
		r.table.activity.written[scatter(uint64(r.id))>>32%busyIdleSteps].add(r.id)
	}
}

// isBusy reports whether so many writes in one maintenance step make the node busy.
func (t *Table) isBusy(writes int64) bool { return writes >= int64(t.cfg.piece(busyWrites)) }

// checkIdleRanges decides whether the node is busy, and checks the ranges that are due.
func (t *Table) checkIdleRanges() {
	a := &t.activity
	busy := t.isBusy(a.writes.Swap(0))
	a.busy.Store(busy)
	a.step = (a.step + 1) % busyIdleSteps
	for i := range a.written {
		if busy && i != a.step && t.recentBytes.Load() < maxRecentBytes {
			continue
		}
		for _, id := range a.written[i].take() {
			r := t.loaded(id)
			if r != nil && r.enqueue(multiraft.TaskFunc(r.forgetIfIdle), 0) != nil {
				a.written[i].add(id)
			}
		}
	}
}

// forgetIfIdle frees recentWrites if there was no write since the last check, so that an idle range
// uses little memory.
func (r *Replica) forgetIfIdle() {
	r.maint.idleQueued = false
	if r.recent.empty() || !r.state.Load().leads() {
		return
	}
	writes := r.load.writes.word.Load()
	if writes == r.maint.writes && r.latches.Idle() && r.open.empty() {
		r.recent.forget(r.table.cfg.Clock.Peek(), r.state.Load().applied)
		r.latches.Shrink()
		if r.admission.idle() {
			r.admission = nil
		}
		if !r.reportedExactly(r.state.Load()) {
			r.sendReport() // give the placement driver exact statistics for an idle range
		}
	}
	r.maint.writes = writes
	r.queueIdleCheck()
}
