package ranges

// A write that waits for long outlives recentWrites' record of the writes since its floor. To rule
// out an earlier attempt, it would step over every version that its key has received meanwhile,
// which makes a queue on one key quadratic. The leader therefore rules that out when the wait
// begins, and enters the write ID in recentWrites.waiting.
//
// Invariant: no write with an ID in that set has been applied or is in flight. recentWrites.record
// removes the ID when any attempt is evaluated, and the set is dropped with the term and after a
// merge. A missing ID only costs the search. Builds with assertions search anyway, and compare.

// startWaiting enters the write's ID if this is known to be its first attempt.
func (w *write) startWaiting() {
	if w.run != nil || w.locks != nil || w.commit != nil || w.hold.Ticket != 0 {
		return // these are recognized by other means, or may be refused without a call of Aborted
	}
	first, m, s := &w.ops[0], &w.r.recent, w.r.state.Load()
	id := writeIDOf(first.identity)
	if id.client == 0 || !s.leads() || m.result(id) != nil {
		return
	}
	searched := w.hint.term == s.lead.term && m.trusts(w.hint.applied) && !first.probe.Duplicate
	if searched || first.identity.Floor >= m.memFloor {
		if m.waiting == nil {
			m.waiting = make(map[writeID]struct{})
		}
		m.waiting[id] = struct{}{}
	}
}

// stopWaiting removes the write's ID, and reports whether it was still there.
func (w *write) stopWaiting() (firstAttempt bool) {
	m := &w.r.recent
	if m.waiting == nil || len(w.ops) == 0 {
		return false
	}
	id := writeIDOf(w.ops[0].identity)
	_, firstAttempt = m.waiting[id]
	if delete(m.waiting, id); len(m.waiting) == 0 {
		m.waiting = nil
	}
	return firstAttempt
}
