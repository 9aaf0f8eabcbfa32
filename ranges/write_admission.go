package ranges

import (
	"fmt"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/fullness"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Admission control limits the writes that a range has in progress, and applies backpressure to the
// rest.
//
// A leader proposes everything evaluated in one pass together, and syncs and heartbeats wait behind
// it. With tens of megabytes per pass it would lose node support, and with it the leadership.
// Writes that Raft refused would be resent repeatedly by clients that cannot know how much fits.
// Each range therefore has a quota, and excess writes queue here in order before acquiring latches.
// Small and large writes have separate queues, so small ones are not delayed. The two quotas
// together are below Raft's limit on uncommitted bytes.
//
// The total queued on a node is limited too. Beyond that, writes are refused as overloaded.

const (
	// largeWrite is the size in bytes at or above which a write counts as large.
	largeWrite = 16 << 10
	// Quotas for the bytes of writes in progress. A larger write is admitted when its queue has no
	// other write in progress.
	smallWriteQuota = 2 << 20
	largeWriteQuota = 4 << 20
	// minWriteWeight is the minimum charge per write, so that the quotas also limit the number of
	// writes.
	minWriteWeight = 512
	// maxWaitingBytes limits the queued writes on a node.
	maxWaitingBytes = 32 << 20
)

// admissionQueues holds a range's two queues. It is nil in an idle range and is owned by the Raft
// worker.
type admissionQueues struct{ small, large admissionQueue }

func (m *admissionQueues) idle() bool {
	return m == nil || m.small.bytes+m.large.bytes == 0 &&
		len(m.small.waiting)+len(m.large.waiting) == 0
}

// admissionQueue tracks the quota and the waiting writes of one size class.
type admissionQueue struct {
	limit   int
	bytes   int
	waiting []admissible
}

// admissible is a request that is subject to admission control.
type admissible interface {
	base() *pendingWrite
	// enter continues a request that was admitted, and charges its weight to l.
	enter(l *admissionQueue)
	Aborted()
}

func (w *pendingWrite) base() *pendingWrite { return w }

func (l *admissionQueue) admits(w *pendingWrite) bool {
	return l.bytes == 0 || l.bytes+w.weight <= l.limit
}

// next dequeues the next write if it fits in the quota, and otherwise returns nil.
func (l *admissionQueue) next() admissible {
	if len(l.waiting) == 0 || !l.admits(l.waiting[0].base()) {
		return nil
	}
	w := l.waiting[0]
	l.waiting[0] = nil
	if l.waiting = l.waiting[1:]; len(l.waiting) == 0 {
		l.waiting = nil
	}
	return w
}

// admissionQueueFor returns the queue for a write's size class.
func (r *Replica) admissionQueueFor(w *pendingWrite) *admissionQueue {
	if r.admission == nil {
		r.admission = &admissionQueues{
			small: admissionQueue{limit: smallWriteQuota},
			large: admissionQueue{limit: largeWriteQuota},
		}
	}
	if w.weight < largeWrite {
		return &r.admission.small
	}
	return &r.admission.large
}

// Run is the write's first step on the Raft worker.
func (w *write) Run() {
	defer w.r.stopTimer(w.r.startTimer())
	w.weight = max(w.bytes(), minWriteWeight)
	queued := w.r.admit(w)
	if queued || w.hold.Waiting() {
		w.startWaiting()
	}
}

// admit admits, queues or refuses a request whose weight is set.
func (r *Replica) admit(request admissible) (queued bool) {
	w := request.base()
	l, all := r.admissionQueueFor(w), &r.table.waiting
	switch {
	case len(l.waiting) == 0 && l.admits(w):
		request.enter(l)
	case all.Add(int64(w.weight)) > maxWaitingBytes:
		all.Add(-int64(w.weight))
		w.answer(overLimit(fmt.Sprintf("%d MiB of writes are already queued on this node", maxWaitingBytes>>20)))
	default:
		l.waiting = append(l.waiting, request)
		return true
	}
	return false
}

// advance resumes all unblocked requests: first the latch waiters, then the writes queued for
// admission.
func (r *Replica) advance() {
	if r.latches.Resuming() {
		return // an outer call is already resuming them
	}
	r.latches.Resume()
	for r.admission != nil {
		l := &r.admission.small
		w := l.next()
		if w == nil {
			l = &r.admission.large
			w = l.next()
		}
		if w == nil {
			return
		}
		r.table.waiting.Add(-int64(w.base().weight))
		w.enter(l)
		r.latches.Resume()
	}
}

// abortQueuedWrites fails the queued writes when leadership is lost. None of them was proposed.
func (r *Replica) abortQueuedWrites() {
	if r.admission == nil {
		return
	}
	old := r.admission
	r.admission = nil
	for _, l := range [...]*admissionQueue{&old.small, &old.large} {
		for _, w := range l.waiting {
			r.table.waiting.Add(-int64(w.base().weight))
			w.Aborted()
		}
	}
}

// A full disk affects the ranges on it rather than the whole node. A range refuses new data unless
// a majority of its voters have free space, whichever replica leads. With such a majority, replicas
// on full disks may fall behind (multiraft/budget.go). Nothing else is refused: deletions and
// garbage collection free space, reads need none, and membership changes, splits, merges and system
// range writes are needed to move data elsewhere.

// refuseFull refuses new data if the range's disks are too full.
func (r *Replica) refuseFull(s *state, req *kv.Request) *kv.Response {
	h := r.table.host
	if !h.AnyFull() || r.id == 1 || r.table.verbs[req.Verb].frees(req) {
		return nil
	}
	voters := voterNodes(s)
	hasSpace := func(n ids.NodeID) bool { return h.Fullness(n) == fullness.Roomy }
	switch {
	case !hasQuorum(voters, hasSpace):
		return &kv.Response{
			Code: kv.CodeReadOnly, RetryAfterMillis: retryMillis,
			Message: "no space for new data: " + nearlyFull(s.desc, hasSpace) + ". Delete data, free disk space or add nodes; reads and deletions still work",
		}
	case !hasQuorum(voters, func(n ids.NodeID) bool { return hasSpace(n) && h.IsLive(n) }):
		// Unresponsive nodes may return soon, so the client should retry.
		return unavailable("no majority has space for new data: " + nearlyFull(s.desc, hasSpace) +
			", and other nodes are not responding")
	case h.Fullness(r.table.cfg.Node) == fullness.Full:
		return unavailable(fmt.Sprintf("the disk of %v is full, so another node must lead the range",
			r.table.cfg.Node))
	}
	return nil
}

// nearlyFull describes which of a range's nodes are short of disk space.
func nearlyFull(d *metapb.RangeDescriptor, hasSpace func(ids.NodeID) bool) string {
	var names []string
	for _, p := range d.GetReplicas() {
		if n := ids.NodeID(p.GetNodeId()); !hasSpace(n) {
			names = append(names, n.String())
		}
	}
	switch last := len(names) - 1; last {
	case -1: // space was freed after the caller's check
		return "disks were nearly full"
	case 0:
		return "the disk of " + names[0] + " is nearly full"
	default:
		return "the disks of " + strings.Join(names[:last], ", ") + " and " + names[last] +
			" are nearly full"
	}
}

// grows reports whether an entry adds more data than it removes. System range entries never count,
// because they are small and are needed to recover from full disks.
func (r *Replica) grows(payload []byte) bool {
	h, _, err := logentry.Decode(payload)
	return err == nil && r.id != 1 && h.Kind == logentry.Write && addsData(h.Delta.Stats)
}

// addsData reports whether a write adds more data than it removes. What a blind put removes is only
// a guess, so it counts as nothing.
func addsData(delta mvcc.Stats) bool {
	guessed := delta.Estimated() && delta.Tombstones <= 0
	return (delta.LiveBytes >= 0 || guessed) && delta.KeyBytes+delta.ValueBytes > 0
}
