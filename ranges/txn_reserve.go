package ranges

import (
	"bytes"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/latch"
)

// Reservations form a wait queue for contended keys. A transaction that loses a conflict runs
// again, and with plain retries many transactions on one key would keep aborting each other, and
// some would starve. A retry therefore queues first. A reservation waits like the commit will: it
// is exclusive for the keys that the transaction locks or updates, and shared for those that it
// only reads or writes blindly. Once it is granted, the client runs the transaction function, and
// requests with its ticket go ahead of the queue. The reservation ends with the request that uses
// it, or after a timeout. Only fairness depends on it.
//
// A transaction that has lost repeatedly reserves everything that it reads and writes, including
// spans. All of its holds in one range are queued atomically, so reservations cannot deadlock.

// The client chooses how long a granted reservation lasts, within these limits.
const (
	minReservation = time.Second
	maxReservation = kv.MaxTurn
	// maxReservations limits the keys and spans in one request.
	maxReservations = 128
)

type reservation struct {
	r          *Replica
	req        *kv.Request
	done       func(*kv.Response) // nil once answered
	holds      []latch.Hold
	pauses     []latch.Pause // in place of holds, for a reader's hold; see txn_hold.go
	age        hlc.Timestamp // the clock when the request arrived
	generation uint64        // of the range, at that time
	waits      int           // holds not yet granted
	since      time.Duration // when the last hold was granted
	arrived    time.Duration // when the request arrived
	metShared  bool          // a hold that found shared locks; see extension
	rest       []byte        // the range's end key, if the request extends beyond it
}

func checkReserve(t *Table, req *kv.Request) *kv.Response {
	if req.Ticket == 0 {
		return invalid("a reservation requires a ticket")
	}
	if n := len(req.Checks); n > kv.MaxHoldChecks || n > maxReservations && !req.IsHold() {
		return tooLarge("the reservation has too many keys and spans")
	}
	before := req.Key
	for i := range req.Checks {
		c := &req.Checks[i]
		if bytes.Compare(c.Key, before) < 0 || len(c.End) > 0 && bytes.Compare(c.End, c.Key) <= 0 {
			return invalid("the reservation's keys and spans overlap or are not sorted")
		}
		if resp := validateKey(c.Key); resp != nil {
			return resp
		}
		before = endOf(c)
	}
	return checkKey(t, req)
}

// endOf returns the exclusive end of a check's key or span.
func endOf(c *kv.Check) []byte {
	if len(c.End) > 0 {
		return c.End
	}
	return append(bytes.Clone(c.Key), 0)
}

func (r *Replica) submitReserve(req *kv.Request, done func(*kv.Response)) {
	v := &reservation{r: r, req: req, done: done}
	if err := r.enqueue(v, 64+req.Size()); err != nil {
		v.answer(r.enqueueError(err))
	}
}

func (v *reservation) answer(resp *kv.Response) {
	if v.done != nil {
		resp.ID = v.req.ID
		done := v.done
		v.done = nil
		done(resp)
	}
}

// Run queues the reservation, or releases it if the request has FlagDone.
func (v *reservation) Run() {
	r := v.r
	s := r.state.Load()
	v.arrived, v.age = r.table.cfg.Physical.Monotonic(), r.table.cfg.Clock.Peek()
	v.generation = s.desc.GetGeneration()
	switch {
	case !s.leads():
		v.answer(r.notLeader(false))
	case !s.desc.Holds(v.req.Key):
		v.answer(r.table.wrongRange(v.req.Key, nil))
	case s.frozen():
		v.answer(r.notLeader(false))
	case v.req.Flags&kv.FlagDone != 0:
		r.txns.releaseTicket(v.req.Ticket, &r.latches)
		v.answer(&kv.Response{})
	case v.req.IsHold():
		v.hold(s)
	case r.txns.rejoin(v):
	case v.brief() && v.arrived < r.txns.briefAfter:
		v.answer(briefRefused())
	default:
		if v.makeHolds(s.desc); len(v.holds) == 0 { // all its keys are in later ranges
			v.answer(v.granted())
			return
		}
		for i := range v.holds {
			if r.blockedByOldLock(&v.holds[i]) {
				v.answer(r.lockWaitFailed())
				return
			}
		}
		r.txns.reserved = append(r.txns.reserved, v)
		r.scheduleTxnCheck()
		for i := range v.holds {
			r.latches.Acquire(&v.holds[i], v)
		}
	}
}

// rejoin reports whether v retries a reservation that is already queued, and if so redirects the
// response to v. Clients retry after a long wait, and a duplicate would block the queue twice.
func (t *txns) rejoin(v *reservation) bool {
	for _, old := range t.reserved {
		if old.req.Ticket != v.req.Ticket || !bytes.Equal(old.req.Key, v.req.Key) ||
			old.req.IsHold() || old.ended() {
			continue
		}
		old.answer(overloaded()) // the client has given up on the earlier request
		if old.req, old.done = v.req, v.done; old.waits == 0 {
			old.answer(old.granted())
		}
		return true
	}
	return false
}

func (v *reservation) granted() *kv.Response {
	return &kv.Response{More: v.rest != nil, ResumeKey: v.rest}
}

// eachCheck visits the keys and spans in this range, and sets rest.
func (v *reservation) eachCheck(d *metapb.RangeDescriptor, visit func(i int, c kv.Check)) {
	list := v.req.Checks
	if len(list) == 0 {
		list = []kv.Check{{Key: v.req.Key}}
	}
	for i, c := range list {
		if bytes.Compare(c.Key, d.GetEnd()) >= 0 {
			v.rest = d.GetEnd()
			break
		}
		if bytes.Compare(c.End, d.GetEnd()) > 0 {
			c.End, v.rest = d.GetEnd(), d.GetEnd()
		}
		visit(i, c)
	}
}

// makeHolds creates one hold for each key and span in this range.
func (v *reservation) makeHolds(d *metapb.RangeDescriptor) {
	v.eachCheck(d, func(i int, c kv.Check) {
		h := latch.Hold{Exclusive: true, Ticket: v.req.Ticket, Reserves: true}
		var mode byte
		if i < len(v.req.Value) {
			mode = v.req.Value[i]
		}
		switch {
		case mode == kv.ReserveShared:
			h.Reads = []latch.Span{{Start: string(c.Key), End: string(c.End)}}
		case len(c.End) > 0:
			h.Start, h.End = string(c.Key), string(c.End)
		default:
			h.Keys = []string{string(c.Key)}
			h.Commutes = mode == kv.ReserveAdd
			h.Exclusive = !h.Commutes && mode != kv.ReserveBlind
		}
		v.holds = append(v.holds, h)
	})
	v.waits = len(v.holds)
}

// Granted responds once all holds have been granted.
func (v *reservation) Granted() {
	if v.waits--; v.waits > 0 || v.awaitsJoined() {
		return
	}
	v.since = v.r.table.cfg.Physical.Monotonic()
	if v.req.IsHold() {
		v.grantHold()
		return
	}
	v.answer(v.granted())
}

// Aborted is called if leadership is lost or the wait for a lock times out.
func (v *reservation) Aborted() {
	v.release(&v.r.latches)
	v.answer(v.r.lockWaitFailed())
}

func (v *reservation) release(l *latch.Latches) {
	for i := range v.holds {
		l.Release(&v.holds[i])
	}
	for i := range v.pauses {
		l.EndPause(&v.pauses[i])
	}
}

// ended reports whether all holds have been released.
func (v *reservation) ended() bool {
	for i := range v.holds {
		if !v.holds[i].Released() {
			return false
		}
	}
	for i := range v.pauses {
		if !v.pauses[i].Released() {
			return false
		}
	}
	return true
}

// timeout returns how long a granted reservation lasts. A client that still has to queue in another
// range gets the maximum.
func (v *reservation) timeout() time.Duration {
	if v.rest != nil {
		return maxReservation
	}
	return min(max(v.req.TTL(), minReservation), maxReservation)
}

// committing reports whether the client that holds the reservation is in the middle of a commit, as
// shown by its heartbeats.
func (v *reservation) committing(now time.Duration) bool {
	return v.r.table.heartbeats.alive(ticketID(v.req.Ticket), now)
}

// releaseTicket releases all reservations with a ticket.
func (t *txns) releaseTicket(ticket uint64, l *latch.Latches) {
	for _, v := range t.reserved {
		if v.req.Ticket == ticket {
			v.release(l)
		}
	}
}

// latchAll latches the range for a split or merge. It first cancels all reservations, whose clients
// then queue behind it. Otherwise it would wait for users' transaction functions, which may be
// blocked on the right half of the merge, which in turn stays frozen until the left half is
// latched.
func (r *Replica) latchAll(h *latch.Hold, op latch.Waiter) {
	if r.blockedByOldLock(h) {
		op.Aborted()
		return
	}
	for _, v := range r.txns.reserved {
		v.release(&r.latches)
		v.answer(overloaded())
	}
	r.latches.Acquire(h, op)
}

// expireReservations releases reservations that timed out unused. Their client is probably dead, so
// its other reservations are released too, rather than each blocking the queue for a full timeout.
func (r *Replica) expireReservations(now time.Duration) {
	r.expireBrief(now)
	var dead map[uint64]bool // keyed by client
	for _, v := range r.txns.reserved {
		if v.since != 0 && now-v.since > v.timeout() && !v.ended() && !v.committing(now) {
			if dead == nil {
				dead = make(map[uint64]bool)
			}
			dead[v.req.Ticket&kv.TicketClient] = true
		}
	}
	rest := r.txns.reserved[:0]
	for _, v := range r.txns.reserved {
		if dead[v.req.Ticket&kv.TicketClient] {
			v.release(&r.latches)
		}
		if v.ended() {
			v.answer(overloaded()) // released before it was granted
			continue
		}
		rest = append(rest, v)
	}
	clear(r.txns.reserved[len(rest):])
	if r.txns.reserved = rest; len(rest) == 0 {
		r.txns.reserved = nil
	}
}

// A brief reservation (kv.FlagBrief) blocks writers while a read-only transaction validates its
// snapshot, which takes two round trips. It is the only kind available to users without write
// permission, so the node enforces its limits regardless of the client.

const (
	// briefTimeout counts from the request's arrival, because writers also queue behind a
	// reservation that is still waiting. However many brief reservations there are, a writer waits
	// at most this long plus the interval of Table.CheckTransactions, and a hold's extension.
	briefTimeout = 100 * time.Millisecond
	// briefTrips extends it by round trips between nodes: one for the writes in flight, one for the
	// response and the release, two for the verification, and one for a range that grants later.
	briefTrips = 5
	// lockTrips extends it further, because a lock in flight lasts longer than a write: its client
	// must request the commit record, and then the resolution. These trips wait for no disk.
	lockTrips = 3
	// Each of briefTrips counts as long as the range's last commit, up to maxBriefTrip. On slow
	// disks or under overload, no reservation would otherwise outlast the writes in flight.
	maxBriefTrip = 500 * time.Millisecond
	// briefCooldown is how long a range refuses brief reservations after a granted one times out.
	briefCooldown = time.Second
)

func (v *reservation) brief() bool { return v.req.Flags&kv.FlagBrief != 0 }

// briefRefused returns the response that makes the client continue without a reservation.
func briefRefused() *kv.Response {
	return &kv.Response{Code: kv.CodeLocked, Message: "writers have priority over this reservation"}
}

func (v *reservation) cancelBrief() {
	v.release(&v.r.latches)
	v.answer(briefRefused())
}

func (r *Replica) briefTimeout() time.Duration {
	trip := r.table.cfg.RoundTrip()
	return briefTimeout + lockTrips*trip + briefTrips*max(trip, min(r.pending.took, maxBriefTrip))
}

// expireBrief ends the brief reservations that have timed out.
func (r *Replica) expireBrief(now time.Duration) {
	timeout := r.briefTimeout()
	for _, v := range r.txns.reserved {
		if !v.brief() || v.ended() || now-v.arrived <= timeout+v.extension(now) {
			continue
		}
		// After a split, the release may have gone to the other half.
		if v.since != 0 && v.generation == r.descriptor().GetGeneration() {
			r.txns.briefAfter = now + briefCooldown
		}
		v.cancelBrief()
	}
}

// preemptBrief cancels other transactions' brief reservations if w belongs to a slow commit (one
// that sends heartbeats). Otherwise a reservation would cause w to be refused, and the whole commit
// would have to start again.
//
// If w has an age, that decides against holds instead (write.outranksHolds). Over a long link every
// commit of two rounds is slow, so a stream of them would end every hold.
func (w *write) preemptBrief() {
	r := w.r
	if len(r.txns.reserved) == 0 ||
		!r.table.heartbeats.alive(txnOf(w.req.Identity), r.table.cfg.Physical.Monotonic()) {
		return
	}
	for _, v := range r.txns.reserved {
		if v.brief() && v.req.Ticket != w.req.Ticket && (!v.req.IsHold() || w.req.Age == 0) {
			v.cancelBrief()
		}
	}
}
