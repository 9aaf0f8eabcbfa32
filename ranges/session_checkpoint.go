package ranges

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
)

// A checkpoint is a log entry that lists the remaining time of sessions or etcd leases, so that the
// next leader need not restart their TTLs. A leader checkpoints all sessions before a leadership
// transfer, and periodically those that have not been renewed for a while. Each checkpoint replaces
// the previous one. The next leader gives an unlisted session its full TTL, and does not count the
// time between the checkpoint and its own start.
//
// # Why a checkpoint never expires a session early
//
// The remaining time is correct when it is listed. These events can invalidate it:
//
//   - This leader renews the session. It acknowledges the renewal of a listed session only after a
//     later checkpoint is applied (awaitCheckpoint).
//   - Another leader renews it. A leader serves only after committing an entry of its term, so
//     every later leader has that entry. A checkpoint is valid only in the term that directly
//     follows its own in the log (beginTerm).
//   - The session is renewed in another range, between a split and a merge. Absorbing a range
//     invalidates the checkpoint, and the leader lists nothing until it has reloaded the sessions.
//   - A new lease reuses the ID. If its row is written after the checkpoint, its version is above
//     the checkpoint's closed timestamp (inherited.remaining). If the write is in flight at the
//     checkpoint, the ID is not listed (sessions.writing).
//   - This replica misses a later checkpoint. A snapshot deletes the stored one.
//
// Two alternatives were rejected. With deadlines as timestamps, a forward clock jump would expire
// sessions early. Deadlines in rows would fill keyspaces with history and conflict with
// transactions that read a session's row.

const (
	// checkpointEvery is the interval of periodic checkpoints, and how long a session must have
	// gone without a renewal to be listed in one. Native clients renew after 5 s at most, so their
	// live sessions are never listed. etcd's clients may wait longer: see session.renewsWithin.
	checkpointEvery = 10 * time.Second
	// The interval grows by checkpointEvery for every checkpointShare sessions.
	checkpointShare = 16 << 10
	// maxCheckpointed limits the list to about 800 KB. The nearest deadlines take priority.
	maxCheckpointed = 64 << 10
	// maxRewrites limits the checkpoints that renewals trigger in one interval. Beyond it,
	// checkpoints list only sessions that have used more than half of their TTL, and beyond twice
	// the limit they list none. A client that renews thousands of leases one by one therefore waits
	// for only a few commits.
	maxRewrites = 4
	// renewalJitter is how early or late an expected renewal may be.
	renewalJitter = 2 * time.Second
)

// checkpoints is a leader's record of the checkpoints of its term.
type checkpoints struct {
	// listed maps a session ID to the sequence number of the last checkpoint that includes it. It
	// covers every checkpoint that the next leader might inherit.
	listed   map[uint64]uint64
	last     uint64 // number of the last proposed checkpoint
	inFlight int
	waiting  []func(refusal *kv.Response) // renewals that need the next checkpoint

	due      time.Duration // next periodic checkpoint, on the sessions.now timeline
	rewrites int           // checkpoints triggered by renewals since the last periodic one

	transferTo ids.ReplicaID // target of a transfer that is waiting for the sessions to load
}

// beginTerm is called for each empty entry, such as the first of a term. It invalidates a
// checkpoint that is not from the preceding term.
func (s *state) beginTerm(term ids.Term) {
	if term != s.term && s.checkpoint != s.term {
		s.checkpoint = 0
	}
}

// inherited is the previous leader's last checkpoint. The zero value lists nothing.
type inherited struct {
	times  map[uint64]time.Duration
	closed hlc.Timestamp
}

// readCheckpoint reads the checkpoint that is valid in s. It is safe for concurrent use.
func (r *Replica) readCheckpoint(s *state) (inherited, error) {
	if s.checkpoint == 0 {
		return inherited{}, nil
	}
	entry, err := r.table.cfg.Store.State().Checkpoint(r.id)
	if err != nil || entry == nil {
		return inherited{}, err
	}
	h, body, err := logentry.Decode(entry)
	if err != nil || h.Term != s.checkpoint {
		return inherited{}, err
	}
	times, err := logentry.DecodeCheckpoint(body)
	return inherited{times: times, closed: h.Closed}, err
}

// remaining returns the time that a newly loaded session has left.
func (c inherited) remaining(f foundSession) time.Duration {
	if left, ok := c.times[f.id]; ok && f.version <= c.closed {
		return left
	}
	return f.ttl
}

// checkpointForTransfer checkpoints all sessions. The entry reaches the transferee before Raft lets
// it campaign. It returns false if the sessions are still loading, in which case the transfer
// starts afterwards. A second request does not wait, since a slow disk may be the reason for the
// transfer.
func (r *Replica) checkpointForTransfer(to ids.ReplicaID) (proceed bool) {
	s := r.sessions
	if s == nil || !r.leadsIn(s.term) {
		return true
	}
	c := &s.checkpoints
	if !s.loaded && s.scanning && c.transferTo == 0 && r.state.Load().checkpoint != 0 {
		c.transferTo = to
		return false
	}
	c.transferTo = 0
	r.checkpoint(s, func(*session, time.Duration) bool { return true })
	return true
}

// checkpointIfDue writes the periodic checkpoint. The first is due as soon as the sessions are
// loaded, because the next leader cannot use the inherited one.
func (r *Replica) checkpointIfDue(s *sessions) {
	c := &s.checkpoints
	if s.passed < c.due || c.inFlight > 0 || !r.knowsDeadlines(s) {
		return
	}
	c.due, c.rewrites = s.passed+checkpointEvery*time.Duration(1+len(s.known)/checkpointShare), 0
	r.checkpoint(s, s.lists)
}

// lists reports whether a session that has been idle for the given time belongs in a checkpoint. It
// is not used for leadership transfers, which checkpoint all sessions.
func (s *sessions) lists(at *session, idle time.Duration) bool {
	switch c := &s.checkpoints; {
	case idle < checkpointEvery || c.rewrites > 2*maxRewrites:
		return false
	case at.renewsWithin(c.due-s.passed, idle):
		return false
	case c.rewrites > maxRewrites:
		return idle > at.ttl/2
	}
	return true
}

// noteRenewal predicts the next renewal of a lease. Call it before the deadline moves. etcd's
// clients renew at once, and then after each third of the TTL. Others keep their own interval.
func (at *session) noteRenewal(now time.Duration) {
	idle := at.ttl - (at.due - now)
	if at.renewsAfter == 0 || idle < checkpointEvery {
		idle = at.ttl / 3
	}
	at.renewsAfter = idle
}

// renewsWithin reports whether a renewal is expected within d. Such a lease is left out of a
// checkpoint, so that the renewal need not wait for a commit. A wrong prediction is safe: an
// unlisted lease can only expire late, and an overdue one is listed in the next checkpoint.
func (at *session) renewsWithin(d, idle time.Duration) bool {
	wait := at.renewsAfter - idle
	return at.renewsAfter != 0 && -renewalJitter <= wait && wait <= d+renewalJitter
}

// awaitCheckpoint calls then once no future leader can inherit the session's old deadline from a
// checkpoint. On failure, then receives an error response.
func (r *Replica) awaitCheckpoint(s *sessions, id uint64, then func(refusal *kv.Response)) {
	c := &s.checkpoints
	if c.listed[id] == 0 {
		then(nil)
		return
	}
	c.waiting = append(c.waiting, then)
	r.rewriteCheckpoint(s)
}

// rewriteCheckpoint writes one checkpoint for all waiting renewals, once none is in flight.
func (r *Replica) rewriteCheckpoint(s *sessions) {
	if c := &s.checkpoints; len(c.waiting) > 0 && c.inFlight == 0 && r.leadsIn(s.term) {
		c.rewrites++
		r.checkpoint(s, s.lists)
	}
}

// checkpoint proposes a checkpoint of the chosen sessions, unless it would change nothing.
func (r *Replica) checkpoint(s *sessions, chosen func(at *session, idle time.Duration) bool) {
	// flush now rather than in propose, so that nothing is evaluated after the list is built
	r.flush()
	c := &s.checkpoints
	list, waiting := r.remainingTimes(s, chosen), c.waiting
	if len(list) == 0 && len(c.listed) == 0 && len(waiting) == 0 {
		return
	}
	c.waiting = nil
	answer := func(applied bool) {
		for _, then := range waiting {
			if applied {
				then(nil)
			} else {
				then(r.cannotRenew(s))
			}
		}
	}
	if r.state.Load().frozen() {
		answer(false)
		return
	}
	number := c.last + 1
	h := r.headerFor(logentry.Barrier)
	err := r.propose(h, logentry.EncodeCheckpoint(list), func(v proposalOutcome) {
		c.inFlight--
		if v == applied {
			maps.DeleteFunc(c.listed, func(_, in uint64) bool { return in < number })
		}
		answer(v == applied)
		if len(c.waiting) > 0 {
			r.onWorker(func() { r.rewriteCheckpoint(s) })
		}
	})
	if err != nil {
		answer(false)
		return
	}
	c.last = number
	c.inFlight++
	if c.listed == nil {
		c.listed = make(map[uint64]uint64, len(list))
	}
	for _, x := range list {
		c.listed[x.ID] = number
	}
}

// remainingTimes lists the chosen sessions, in the order of their deadlines.
func (r *Replica) remainingTimes(
	s *sessions, chosen func(at *session, idle time.Duration) bool,
) (list []logentry.Remaining) {
	if !r.knowsDeadlines(s) {
		return nil
	}
	now := s.now(r.table.cfg.Physical.Monotonic())
	for id, at := range s.known {
		left := max(at.due-now, 0)
		if s.writing[id] == 0 && chosen(at, at.ttl-left) {
			list = append(list, logentry.Remaining{ID: id, Time: left})
		}
	}
	slices.SortFunc(list, func(a, b logentry.Remaining) int {
		return cmp.Or(cmp.Compare(a.Time, b.Time), cmp.Compare(a.ID, b.ID))
	})
	return list[:min(len(list), maxCheckpointed)]
}

// cannotRenew returns a retryable error response for a keep-alive.
func (r *Replica) cannotRenew(s *sessions) *kv.Response {
	if !r.leadsIn(s.term) || r.state.Load().lead.transferee != 0 {
		return r.notLeader(false)
	}
	resp := unavailable("the leader cannot record the keep-alive yet")
	resp.RetryAfterMillis = retrySoonMillis
	return resp
}
