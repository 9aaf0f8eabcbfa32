package ranges

import (
	"errors"
	"slices"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// A request with a single-use ID (kv.SingleUse) needs no record of its own. Each delivery is an
// ordinary transaction whose write ID has the request's hash as its client, and all deliveries
// write one key, the guard, above the time I at which the request was issued. That version is the
// record. It follows its key through splits and merges, and stays until the GC threshold passes I.
//
// # Why a request is applied at most once
//
// A leader writes or locks the guard only if it has no version above I with the hash, on disk or in
// flight, and I is not below the threshold. Another delivery's lock blocks the latch until it has
// become such a version, or never will. A shared lock does not, so the leader looks for those too.
//
// # Why a failure is final
//
// Before a delivery reports a failure, it aborts the request. The leader first notes the hash, and
// refuses the guard from then on. It then reads the guard at or above I, which waits for the writes
// and locks that came earlier. If it finds no version with the hash, there never will be one:
//
//   - The note is only in memory, but every later leader of the key starts with a clock at or above
//     the read (R9), and refuses all requests that were issued up to then. That includes the leader
//     of a split's right half, and one that absorbs the key in a merge.
//   - The direct successor of a leader that slept refuses only the requests up to its mark
//     (inheritedAborts).
//   - A leader that drops its notes likewise refuses all requests up to the latest of them.
//
// A refusal of the guard is confirmed like a read at I, so it is final too.
//
// An abort thus writes nothing. In return, a new leader refuses some requests that nobody has
// aborted. Their clients learn that they were not applied, and send them again with a new ID.

const (
	// A leader remembers up to maxAborted requests one by one, for abortMemory. Raising the floor
	// any sooner would keep refusing the requests of slow clients.
	maxAborted  = 16_384
	abortMemory = time.Minute
	// With maxNodeAborted requests on a node (about 12 MiB), each replaces another of its range.
	maxNodeAborted = 16 * maxAborted
)

// abortedRequests is owned by the Raft worker.
type abortedRequests struct {
	floor  hlc.Timestamp            // all requests that were issued at or below it count as aborted
	issued map[uint64]hlc.Timestamp // by hash
	order  []uint64                 // the hashes, oldest abort first
	onNode *atomic.Int64            // the number of hashes in all ranges
}

func (a *abortedRequests) has(hash uint64, issued hlc.Timestamp) bool {
	return issued <= a.floor && !canary.On(canary.SingleUseForgetsAborts) || a.issued[hash] != 0
}

func (a *abortedRequests) add(hash uint64, issued hlc.Timestamp) (first bool) {
	if a.issued[hash] != 0 {
		return false
	}
	a.trim(issued)
	if a.issued == nil {
		a.issued = make(map[uint64]hlc.Timestamp)
	}
	a.issued[hash], a.order = issued, append(a.order, hash)
	a.onNode.Add(1)
	return true
}

// trim replaces the oldest requests with a higher floor, and leaves space for one more.
func (a *abortedRequests) trim(now hlc.Timestamp) {
	for ; len(a.order) > 0; a.order = a.order[1:] {
		issued := a.issued[a.order[0]]
		full := len(a.order) >= maxAborted || a.onNode.Load() >= maxNodeAborted
		if !full && now.Wall()-issued.Wall() < abortMemory.Milliseconds() {
			return
		}
		a.floor = max(a.floor, issued)
		delete(a.issued, a.order[0])
		a.onNode.Add(-1)
	}
	a.issued, a.order = nil, nil
}

// abortAll aborts all requests up to now. REQUIRES: none in memory was issued later.
func (a *abortedRequests) abortAll(now hlc.Timestamp) {
	if len(a.order) > 0 {
		a.onNode.Add(-int64(len(a.order)))
	}
	*a = abortedRequests{floor: now, onNode: a.onNode}
}

// inheritedAborts returns a timestamp at or above all requests that earlier leaders have aborted.
//
// That is usually the new leader's clock, which would refuse the very request that has woken a
// dormant range. But a leader aborts or refuses requests only after it has committed an entry. If
// the new leader's first entry directly follows the mark's last, no leader in between has done so.
// The mark's Newest then suffices: it is this node's clock after the last leader had stopped
// serving, and the stamp on that leader's notice covers its aborts and its own floor (R9e).
//
// REQUIRES: the last applied entry is the new leader's.
func (r *Replica) inheritedAborts(s *state) hlc.Timestamp {
	if z := &r.sleeper; z.sleptIndex != 0 && s.applied == z.sleptIndex+1 {
		return z.sleptAt
	}
	return s.lead.lowWater
}

// noteWriter records the client of the last recorded write, which may be a guard. Searching the
// versions of a hot key for every request would take quadratic time.
func (m *recentWrites) noteWriter(client uint64) {
	g := m.young
	if g.writers == nil {
		g.writers = make(map[uint64]bool)
	}
	if !g.writers[client] {
		g.writers[client] = true
		m.charge(g, writerBytes)
	}
}

// mayHaveGuard reports whether a request may have written its guard above ts.
func (m *recentWrites) mayHaveGuard(hash uint64, ts hlc.Timestamp) bool {
	return ts < m.memFloor || m.young != nil && m.young.writers[hash] ||
		m.old != nil && m.old.writers[hash]
}

// guard is the state of a write that includes the guard of a request.
type guard struct {
	op     int // index in write.ops
	issued hlc.Timestamp
	// searched is the timestamp up to which the key's versions have been searched. They are applied
	// in timestamp order, so a later search can stop there.
	searched hlc.Timestamp
	applied  bool
}

// guardIsOld predicts whether the guard needs a search on disk. It is safe for concurrent use.
func (w *write) guardIsOld() bool {
	return w.guard != nil && w.r.recent.filter.older(w.guard.searched)
}

// searchGuard looks for the request among the guard's versions on disk.
func (w *write) searchGuard(it *mvcc.Iterator) error {
	g := w.guard
	o := &w.ops[g.op]
	p, err := it.ProbeClient(o.key, kv.Identity{Client: o.identity.Client, Floor: g.searched})
	g.applied, g.searched = g.applied || p.Duplicate, max(g.searched, p.Newest.Timestamp)
	return err
}

// checkGuard reports whether the write may be staged. Otherwise it answers the write.
// REQUIRES: the newest versions are loaded.
func (w *write) checkGuard(s *state) bool {
	r, g, hash := w.r, w.guard, w.req.Identity.Client
	if err := r.table.cfg.Clock.Update(g.issued); err != nil {
		w.end(clockError(err))
		return false
	}
	newest := w.ops[g.op].newest.Timestamp
	unsure := newest > g.searched && r.recent.mayHaveGuard(hash, g.searched)
	if unsure {
		if err := w.searchGuardAgain(); err != nil {
			w.end(internalError(err))
			return false
		}
	}
	switch {
	case g.applied || g.issued < s.threshold || r.recent.aborted.has(hash, g.issued):
		r.latches.Release(&w.hold)
		r.confirm(g.issued, &confirmedAnswer{w: &w.pendingWrite, resp: &kv.Response{
			Code: kv.CodeConflict, Count: kv.RequestEnded,
		}})
	case unsure && newest > g.searched && r.hasWriteInFlight(hash),
		r.txns.counters.hasAdditionOf(w.ops[g.op].name, hash):
		w.end(overloaded()) // so that the client retries
	default:
		return true
	}
	return false
}

// searchGuardAgain searches the versions that were applied after the prefetch.
func (w *write) searchGuardAgain() error {
	key := w.ops[w.guard.op].key
	it, err := mvcc.NewIterator(w.r.table.cfg.Store.State().DB(), key, append(slices.Clone(key), 0))
	if err != nil {
		return err
	}
	return errors.Join(w.searchGuard(it), it.Close())
}

// hasWriteInFlight reports whether a client has a write that is evaluated but not applied.
func (r *Replica) hasWriteInFlight(client uint64) bool {
	among := func(writes []*pendingWrite) bool {
		return slices.ContainsFunc(writes, func(w *pendingWrite) bool {
			return w.req != nil && w.req.Identity.Client == client
		})
	}
	inEntry := func(p *proposal) bool { return among(p.writes) }
	return !canary.On(canary.SingleUseMissesInFlight) && (among(r.open.writes) ||
		slices.ContainsFunc(r.open.closed, inEntry) ||
		slices.ContainsFunc(r.pending.queue, inEntry))
}

func checkAbortRequest(t *Table, req *kv.Request) *kv.Response {
	if req.Identity.Client == 0 || req.Identity.Floor == 0 || req.Timestamp != 0 || req.Flags != 0 {
		return invalid("an abort requires the request's hash and issue time, and nothing else")
	}
	return checkKey(t, req)
}

// submitAbortRequest notes the abort on the Raft worker, and then starts the read.
func (r *Replica) submitAbortRequest(req *kv.Request, done func(*kv.Response)) {
	refused := &read{r: r, req: req, done: done}
	abort := func() {
		if !r.state.Load().leads() {
			refused.answer(r.notLeader(false))
			return
		}
		first := r.recent.aborted.add(req.Identity.Client, req.Identity.Floor)
		r.queueIdleCheck()
		r.table.cfg.Execute(func() {
			r.submitRead(req, func(resp *kv.Response) {
				if first && resp.Code == kv.CodeOK {
					resp.Count = kv.FirstAbort
				}
				done(resp)
			})
		})
	}
	if err := r.table.cfg.Clock.Update(req.Identity.Floor); err != nil {
		refused.answer(clockError(err))
	} else if err := r.enqueue(multiraft.TaskFunc(abort), 64+len(req.Key)); err != nil {
		refused.answer(r.enqueueError(err))
	}
}

// findRequest serves the read of an abort.
func (rd *read) findRequest(it *mvcc.Iterator) *kv.Response {
	p, err := it.ProbeClient(rd.req.Key, rd.req.Identity)
	switch {
	case err != nil:
		return internalError(err)
	case !p.Duplicate && rd.req.Identity.Floor < rd.r.state.Load().threshold:
		return belowThreshold()
	}
	return &kv.Response{Found: p.Duplicate, Timestamp: p.DuplicateAt}
}
