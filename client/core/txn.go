package core

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// How a transaction commits.
//
// Its function has run: everything that it read is as it was at one instant S, and its writes are
// here. If all of that is in one range, an atomic batch commits it, which also compares what was
// only read. Otherwise:
//
//	lock      all ranges with writes lock their keys, at once. The answer of each is a timestamp
//	          from its clock. C is the highest
//	refresh   the leaders of what was only read look whether it has changed since S, and move
//	          their clocks to C
//	decide    the range of the first key, the anchor, writes the outcome. From here on the
//	          transaction is committed, and the caller is answered. If nothing was only read, or
//	          only in this range, it has locked nothing before: it compares, writes and decides
//	          at once
//	resolve   the other ranges turn their locks into versions at C. Then the record of the outcome
//	          can go
//
// # Why it is strictly serializable
//
// Let M be the moment at which the last lock is held (in one range: the evaluation of the batch). M
// lies between call and answer. At M everything that was read is current: it was read before M, and
// found unchanged after it. From M on nobody reads a newer value of the written keys, or writes
// them, until the versions are there. So executing all transactions in the order of M explains each
// answer.
//
// Timestamps show the same order wherever two transactions share a key. C lies above every version
// and every read of the written keys, since each leader takes its timestamp from the clock that
// both have moved. What overwrites a key that was only read gets a timestamp above C, since its
// leader's clock was moved there. Ranges that share no key are never compared, so no bound on clock
// offsets is needed. That the versions at C are seen by every read that comes after the answer is
// the work of the nodes ("Rules for reads" in package ranges).
//
// The refresh must come after the last lock: a read that is checked before it may be overwritten in
// between, by somebody who in turn has read what this transaction writes.
//
// # What is lost
//
// Every step may be asked again: the first answer stands. Until decide is sent, a transaction that
// fails gives its locks back, and has certainly not happened. If the answer to decide is lost until
// the deadline, the outcome is unknown to the caller, and nodes settle it (settle.go). While the
// commit runs, heartbeats keep nodes from doing that (txn_heartbeat.go).

// Commit is a transaction that is to take effect. The core owns it from Commit until Done.
type Commit struct {
	Since  hlc.Timestamp // the instant of all reads; 0: it has read nothing
	Chosen bool          // by the client; otherwise a leader has fixed it, for the first read
	Reads  []kv.Check    // keys and spans that it has read
	Writes []kv.Op       // by key, one for each; with ExpectUnchanged if it has read the key
	// Current has the spans in which Since is known to be current. A transaction that reads nothing
	// else and writes nothing commits at once. See txn_snapshot.go.
	Current []kv.Check
	// Verify makes a commit without writes prove that of Reads, before anything was read.
	Verify bool
	// Deadline is monotonic, 0: none.
	Deadline time.Duration
	// Done is called once. Besides the codes of an atomic batch it may get CodeLocked: like
	// CodeConflict it means that nothing was written, and that running again may help.
	Done func(*kv.Response)
	// Ticket of the reservations that were made for it, 0: none were.
	Ticket uint64
	// Contested is set before Done if another transaction was first: the keys at which, as far as
	// they are known.
	Contested [][]byte
	// Timeouts is how many earlier runs of the transaction ended with TimedOut.
	Timeouts int
	// TimedOut is set before Done if the commit was aborted for lack of heartbeats, or because one
	// of its requests was lost. No other transaction is to blame.
	TimedOut bool

	m commit // core only
}

// commit is the progress of a Commit.
type commit struct {
	*Commit
	core    *Core
	id      kv.Identity
	parts   []*part
	pending int // calls without an answer
	refused *kv.Response
	at      hlc.Timestamp // C
	ended   bool
	again   bool               // Verify: the second round has begun
	calls   map[*Call]struct{} // that must end before the caller is answered

	timer    alarm         // of the next heartbeat
	progress time.Duration // when the last call ended
}

const (
	// giveBackPatience is how long a transaction that has failed waits until its locks are gone.
	// Its next run would meet them.
	giveBackPatience = time.Second
	// resolvePatience bounds the work behind the caller's back. What is left, nodes settle.
	resolvePatience = 10 * time.Second
)

// Commit starts to commit a transaction. Done may run before Commit returns.
func (c *Core) Commit(now time.Duration, t *Commit) {
	c.now = now
	m := &t.m
	*m = commit{Commit: t, core: c, calls: make(map[*Call]struct{}), timer: alarm{index: notArmed}}
	switch {
	case len(t.Writes) == 0 && Covers(t.Current, t.Reads):
		m.end(&kv.Response{Timestamp: t.Since})
	case len(t.Writes) == 0:
		m.at = t.Since
		m.refresh()
	case m.fitsOneRange():
		m.atomic()
	default:
		m.begin()
	}
	c.finish(now)
}

// CancelCommit ends a commit at once, as if its deadline had passed.
func (c *Core) CancelCommit(now time.Duration, t *Commit) {
	c.now = now
	if m := &t.m; !m.ended {
		t.Deadline = max(now, 1)
		waiting := slices.Collect(maps.Keys(m.calls))
		slices.SortFunc(waiting, func(a, b *Call) int {
			return cmp.Compare(a.op.page.order, b.op.page.order)
		})
		for _, call := range waiting {
			if !call.op.ended {
				c.giveUp(&call.op)
			}
		}
	}
	c.finish(now)
}

// call starts a request of the transaction, whose answer it waits for.
func (m *commit) call(r kv.Request, deadline time.Duration, done func(*kv.Response)) *Call {
	call := &Call{Request: r, Deadline: deadline}
	m.calls[call] = struct{}{}
	call.Done = func(r *kv.Response) {
		delete(m.calls, call)
		m.progress = m.core.now
		done(r)
	}
	m.core.Start(m.core.now, call)
	return call
}

func (m *commit) end(r *kv.Response) {
	if !m.ended {
		m.ended = true
		m.core.timers.disarm(&m.timer)
		m.Done(r)
	}
}

// atomic commits in one range.
func (m *commit) atomic() {
	r := kv.Request{
		Verb: kv.VerbAtomic, Ops: m.Writes, Checks: m.Reads, ExpectedVersion: m.Since,
		Ticket: m.Ticket,
	}
	if m.Ticket != 0 { // there are no locks, but the reservation must outlast the upload
		m.startHeartbeats()
	}
	var batch *Call
	batch = m.call(r, m.Deadline, func(r *kv.Response) {
		// An unknown outcome means that it was sent, so batch is set.
		if r.Code == kv.CodeUnknownOutcome && batch.op.page.held != nil {
			// One attempt was lost, and the next refused unseen: the range has split, say.
			m.id = batch.op.page.req.Identity
			m.ask(r)
			return
		}
		if r.Code == kv.CodeCrossRange {
			m.distrust(0, len(m.Writes))
			m.begin()
			return
		}
		m.lostAt(m.Writes, r)
		m.end(r)
	})
}

// lostAt notes the key of a refusal, which names an operation of a request: one of its writes, or
// one of the single keys that were read.
func (m *commit) lostAt(ops []kv.Op, r *kv.Response) {
	at := int(r.Operation) - 1
	lost := r.Code == kv.CodeConflict || r.Code == kv.CodeLocked
	switch {
	case r.Code == kv.CodeLocked && r.Count == kv.WasAborted:
		m.TimedOut = true
		return
	case at < 0 && len(ops) == 1 && lost: // a refusal names an operation only if there are several
		m.Contested = append(m.Contested, ops[0].Key)
		return
	case at < 0:
		return
	case at < len(ops):
		m.Contested = append(m.Contested, ops[at].Key)
		return
	}
	at -= len(ops)
	for i := range m.Reads {
		if len(m.Reads[i].End) > 0 {
			continue
		}
		if at == 0 {
			m.Contested = append(m.Contested, m.Reads[i].Key)
		}
		at--
	}
}

// begin gives the transaction its identity. The floor must be fresh, and above all that was read.
func (m *commit) begin() {
	c := m.core
	if c.needsStamp(c.now) {
		m.call(kv.Request{Verb: kv.VerbReadTimestamp, Key: m.Writes[0].Key}, m.Deadline,
			func(r *kv.Response) {
				if r.Code != kv.CodeOK {
					m.end(r)
					return
				}
				c.Stamp(c.now, r.Timestamp)
				m.begin()
			})
		return
	}
	c.nextSequence++
	m.id = kv.Identity{Client: c.cfg.Client, Sequence: c.nextSequence, Floor: c.stamp}
	m.startHeartbeats()
	m.cut(0, len(m.Writes))
	if p := m.parts[0]; m.readsAreIn(p) {
		p.last, p.sent, p.free = true, true, true
	}
	m.lock()
}

// lock asks for the locks that were not asked for.
func (m *commit) lock() {
	m.pending++ // until all are sent
	for _, p := range m.parts {
		if p.sent {
			continue
		}
		p.sent = true
		m.pending++
		id := m.id
		id.Operation = uint32(p.from)
		m.call(kv.Request{
			Verb: kv.VerbLock, Identity: id, Anchor: m.Writes[0].Key, Ops: m.Writes[p.from:p.to],
			Ticket: m.Ticket,
		}, m.Deadline, func(r *kv.Response) {
			m.locked(p, r)
			m.allLocked()
		})
	}
	m.allLocked()
}

func (m *commit) locked(p *part, r *kv.Response) {
	switch r.Code {
	case kv.CodeUnavailable, kv.CodeUnknownOutcome, kv.CodeInternal:
	default:
		p.free = r.Code != kv.CodeOK
	}
	switch {
	case r.Code == kv.CodeOK:
		m.at = max(m.at, r.Timestamp)
	case r.Code == kv.CodeCrossRange && m.refused == nil:
		m.parts = slices.DeleteFunc(slices.Clone(m.parts), func(o *part) bool { return o == p })
		m.distrust(p.from, p.to)
		m.cut(p.from, p.to)
		m.lock()
	default:
		m.refuse(r)
		m.lostAt(m.Writes[p.from:p.to], r)
	}
}

// refuse notes the first refusal, which the caller gets.
func (m *commit) refuse(r *kv.Response) {
	if m.refused == nil {
		refusal := *r
		m.refused = &refusal
	}
}

// allLocked goes on when every request for locks is answered.
func (m *commit) allLocked() {
	m.pending--
	switch {
	case m.pending > 0:
	case m.refused != nil:
		if m.refused.Code == kv.CodeUnknownOutcome { // of a lock: nothing is committed
			m.refused.Code, m.TimedOut = kv.CodeLocked, true
		}
		m.giveBack(m.refused)
	case m.parts[0].last:
		m.commitLast(m.parts[0])
	default:
		m.refresh()
	}
}

// commitLast writes the keys of the anchor's range, and commits with that.
func (m *commit) commitLast(p *part) {
	r := kv.Request{
		Verb: kv.VerbCommit, Identity: m.id, Ops: m.Writes[p.from:p.to], Checks: m.Reads,
		ExpectedVersion: m.Since, Timestamp: m.at, Ticket: m.Ticket, Others: m.others(),
	}
	m.call(r, m.Deadline, func(r *kv.Response) {
		switch r.Code {
		case kv.CodeOK:
			m.end(&kv.Response{Timestamp: r.Timestamp})
			m.resolve(r.Timestamp)
		case kv.CodeCrossRange:
			// Its keys are in several ranges: it is locked like the others.
			m.parts = slices.Clone(m.parts[1:])
			m.distrust(p.from, p.to)
			m.cut(p.from, p.to)
			m.lock()
		case kv.CodeUnknownOutcome, kv.CodeInternal:
			m.ask(r)
		default:
			m.lostAt(m.Writes[p.from:p.to], r)
			m.giveBack(r)
		}
	})
}

// ask finds out what became of a batch that may have committed. If it has not, it never will: the
// range of its first key writes that down.
func (m *commit) ask(r *kv.Response) {
	lost := *r
	if m.Deadline != 0 && m.core.now >= m.Deadline {
		m.end(&lost)
		return
	}
	req := kv.Request{Verb: kv.VerbDecide, Identity: m.id, Ops: []kv.Op{{Key: m.Writes[0].Key}}}
	if len(m.parts) == 0 {
		req.Limit = kv.StopsBatches
	}
	m.call(req, m.Deadline, func(r *kv.Response) {
		switch {
		case r.Code != kv.CodeOK, r.MaybeApplied:
			m.end(&lost)
		case r.Found:
			m.end(&kv.Response{Timestamp: r.Timestamp})
			m.resolve(r.Timestamp)
		case r.Count < req.Limit: // an older node: the batch may still arrive
			m.end(&lost)
		default:
			m.TimedOut = true
			m.giveBack(&kv.Response{Code: kv.CodeLocked, Message: "an attempt to commit was lost"})
		}
	})
}

// refresh looks at everything that was read and is not locked.
func (m *commit) refresh() {
	one := len(m.Writes) == 0 && len(m.Reads) == 1 && len(m.Reads[0].End) == 0
	if one && !m.Chosen && !m.Verify || len(m.Reads) == 0 {
		m.refreshed() // one key was read, at a moment when its leader had nothing newer
		return
	}
	m.pending = len(m.Reads)
	for i := range m.Reads {
		m.call(kv.Request{
			Verb: kv.VerbRefresh, Key: m.Reads[i].Key, End: m.Reads[i].End, Identity: m.id,
			Timestamp: m.at, ExpectedVersion: m.Since,
		}, m.Deadline, func(r *kv.Response) {
			if m.pending--; r.Code != kv.CodeOK {
				m.refuse(r)
				if len(m.Reads[i].End) == 0 {
					m.Contested = append(m.Contested, m.Reads[i].Key)
				}
			}
			if m.pending == 0 {
				m.refreshed()
			}
		})
	}
}

func (m *commit) refreshed() {
	switch {
	case m.refused != nil:
		m.giveBack(m.refused)
	case m.Verify && !m.again:
		m.again = true
		m.refresh()
	case len(m.Writes) == 0:
		m.end(&kv.Response{Timestamp: m.Since})
	default:
		m.decide()
	}
}

// decide asks for the outcome. Until it is answered, nobody knows it.
func (m *commit) decide() {
	r := kv.Request{
		Verb: kv.VerbDecide, Flags: kv.FlagCommit, Timestamp: m.at, Identity: m.id,
		Ops: []kv.Op{{Key: m.Writes[0].Key}},
	}
	for _, key := range m.others() {
		r.Ops = append(r.Ops, kv.Op{Key: key})
	}
	m.call(r, m.Deadline, func(r *kv.Response) {
		switch {
		case r.Code == kv.CodeOK && r.Found:
			m.end(&kv.Response{Timestamp: r.Timestamp})
			m.resolve(r.Timestamp)
		case r.Code == kv.CodeOK:
			m.TimedOut = true
			m.giveBack(&kv.Response{
				Code: kv.CodeLocked, Message: "a node took the transaction for abandoned",
			})
		case r.Code == kv.CodeUnavailable && !r.MaybeApplied:
			m.giveBack(r)
		default:
			m.end(&kv.Response{Code: kv.CodeUnknownOutcome, Message: r.Message})
		}
	})
}

// resolve ends the locks of a committed transaction, behind the caller's back.
func (m *commit) resolve(at hlc.Timestamp) {
	c := m.core
	c.resolving++
	left, failed := 1, false
	done := func(ok bool) {
		failed = failed || !ok // then nodes do the rest
		if left--; left > 0 {
			return
		}
		if !failed && len(m.parts) > 1 {
			c.resolveAt(m.Writes[0].Key, m.id, kv.FlagCommit|kv.FlagDone, at, func(bool) {})
		}
		if c.resolving--; c.resolving == 0 {
			c.callResolved()
		}
	}
	for _, p := range m.parts {
		if p.from != 0 {
			left++
			c.resolveAt(m.Writes[p.from].Key, m.id, kv.FlagCommit, at, done)
		}
	}
	done(true)
}

// OnResolved calls f, perhaps at once, when no transaction that has committed here holds a lock any
// more, as far as this client can see to it.
func (c *Core) OnResolved(f func()) {
	c.resolved = append(c.resolved, f)
	if c.resolving == 0 {
		c.callResolved()
	}
}

func (c *Core) callResolved() {
	for _, f := range c.resolved {
		f()
	}
	c.resolved = nil
}

// resolveAt ends the locks of a transaction in the range of a key.
func (c *Core) resolveAt(
	key []byte, id kv.Identity, flags uint8, at hlc.Timestamp, done func(ok bool),
) {
	c.Start(c.now, &Call{
		Request: kv.Request{
			Verb: kv.VerbResolve, Key: key, Identity: id, Flags: flags, Timestamp: at,
		},
		Deadline: c.now + resolvePatience,
		Done:     func(r *kv.Response) { done(r.Code == kv.CodeOK) },
	})
}

// giveBack removes the locks of a transaction that has failed, and then answers.
func (m *commit) giveBack(r *kv.Response) {
	m.core.timers.disarm(&m.timer)
	answer := *r
	deadline := m.core.now + giveBackPatience
	if m.Deadline != 0 {
		deadline = min(deadline, m.Deadline)
	}
	waits := deadline > m.core.now
	left := 1
	done := func(*kv.Response) {
		if left--; left == 0 {
			m.end(&answer)
		}
	}
	for _, p := range m.parts {
		if p.free {
			continue
		}
		request := kv.Request{Verb: kv.VerbResolve, Key: m.Writes[p.from].Key, Identity: m.id}
		if waits {
			left++
			m.call(request, deadline, done)
		} else {
			m.core.resolveAt(request.Key, m.id, 0, 0, func(bool) {})
		}
	}
	done(nil)
}
