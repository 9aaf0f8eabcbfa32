package ranges

import (
	"errors"
	"time"

	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/latch"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// pendingWrite is the state common to all kinds of writes, from acquiring latches until the
// response. It joins the open entry and then a proposal.
type pendingWrite struct {
	r        *Replica
	req      *kv.Request
	done     func(*kv.Response) // nil once answered
	hold     latch.Hold
	undo     []undo          // its changes to recentWrites
	oneUndo  [1]undo         // backing array for undo
	attached []*pendingWrite // retries of this write, which share its response
	resp     kv.Response     // the response if it is applied
	step     step            // hook for transactions and leases, or nil

	queue  *admissionQueue // the admission queue that it is charged to, or nil
	weight int
	paused time.Duration // when it first met a hold; see txn_hold.go

	announced []*stripe  // see read_cache.go
	oneStripe [1]*stripe // backing array for announced
}

// step is a hook for writes that are part of a transaction or that change leases.
type step interface {
	// ended is called with the outcome of the write's entry, before the response. If it returns
	// true, the write keeps its latches and announcement, and the step is responsible for the
	// response.
	ended(v proposalOutcome) (retained bool)
}

// end releases the latches and answers a write that was not proposed.
func (w *pendingWrite) end(resp *kv.Response) {
	w.retract()
	w.r.latches.Release(&w.hold)
	w.answer(resp)
}

func (w *pendingWrite) answer(resp *kv.Response) {
	resp.ID = w.req.ID
	done := w.done
	if done == nil {
		invariant.Failf("request %d was answered twice", w.req.ID)
	}
	w.done = nil
	w.releaseQuota()
	done(resp)
}

// finished answers an evaluated write and the retries attached to it.
func (w *pendingWrite) finished(v proposalOutcome) {
	w.retract() // before responding, since the client may read immediately
	for _, a := range w.attached {
		resp := *w.outcome(v) // a copy: each response has its own ID
		a.answer(&resp)
	}
	w.attached = nil
	w.answer(w.outcome(v))
}

func (w *pendingWrite) outcome(v proposalOutcome) *kv.Response {
	switch v {
	case applied:
		return &w.resp
	case refused:
		return overLimit("too many bytes of writes are waiting for the range's disks")
	default:
		return w.r.notLeader(v == lost)
	}
}

// announce marks a write to key as in flight. REQUIRES: on the Raft worker, before reading the
// clock, and before retract.
func (w *pendingWrite) announce(key []byte) {
	if len(w.announced) == 0 {
		w.announced = w.oneStripe[:0]
		w.r.inFlight.writes.Add(1)
	}
	w.r.disturbHolds(key)
	s := w.r.table.stripes.of(rowcache.Hash(w.r.id, key))
	s.word.Add(1)
	w.announced = append(w.announced, s)
}

// announceLock is like announce, for a key being locked.
func (w *pendingWrite) announceLock(key []byte) {
	w.announce(key)
	w.r.inFlight.locks.Add(1)
}

// retract withdraws the write's announcements, if any. See the rule for writers in read_cache.go.
func (w *pendingWrite) retract() {
	if len(w.announced) == 0 {
		return
	}
	m := &w.r.inFlight
	if w.hold.Owner == nil {
		m.finished.raise(w.r.table.cfg.Clock.Peek())
	} else {
		now := w.r.table.afterAllStamps()
		for _, s := range w.announced {
			s.unlocked.raise(now)
		}
		m.finished.raise(now)
		m.unlocked.Store(uint64(now))
		m.locks.Add(-int32(len(w.announced)))
	}
	for _, s := range w.announced {
		s.word.Add(stripeEnd)
	}
	w.announced = nil
	m.writes.Add(-1)
}

// releaseQuota returns the write's admission quota. Queued writes continue at the next advance,
// later in the same pass.
func (w *pendingWrite) releaseQuota() {
	if w.queue != nil {
		w.queue.bytes -= w.weight
		w.queue = nil
	}
}

// confirmedAnswer delays a response until leadership is confirmed. A write that changed nothing has
// no committed entry to back its response, so it counts as a read.
type confirmedAnswer struct {
	w    *pendingWrite
	resp *kv.Response
}

// ReadReady sends the response once leadership is confirmed.
func (c *confirmedAnswer) ReadReady(err error) {
	if err != nil {
		c.w.answer(c.w.r.readError(err))
		return
	}
	c.w.answer(c.resp)
}

// errNotStaged means that a write could not be added to the batch.
var errNotStaged = errors.New("cannot add a version to the batch")

// dropStaged handles a failure to add a version to the batch, which no input should cause. It drops
// the whole open entry, since a batch cannot be truncated.
func (r *Replica) dropStaged(w *pendingWrite, err error) error {
	writes := append(r.open.writes, w)
	r.open.writes = nil
	r.open.drop()
	p := &proposal{writes: writes}
	r.rollBack(p)
	p.writes = writes[:len(writes)-1] // w is answered by the caller
	r.finish(p, refused, 0)
	return errors.Join(errNotStaged, err)
}
