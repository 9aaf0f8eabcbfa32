package dormant

// followerActions appends the steps that a loaded replica takes on a message or a timeout.
func (m *model) followerActions(s *state, id nodeID, out []action) []action {
	n := &s.nodes[id]
	if n.role != leader && n.mem.term < m.terms && n.mem.applied != 0 &&
		m.configAt(s, n.mem.applied).has(id) {
		out = append(out, action{kind: doCampaign, node: id})
	}
	for other := range nodeID(maxNodes) {
		c := &s.nodes[other]
		if c.role == candidate && c.mem.term > n.mem.term &&
			m.configAt(s, c.mem.applied).has(id) && s.isUpToDate(c.mem.last, n.mem.last) {
			out = append(out, action{kind: doVote, node: id, a: uint8(other)})
		}
	}
	for t := max(n.mem.term, 1); t <= m.terms; t++ {
		for e := s.terms[t].last; e != 0; e = s.entries[e].parent {
			if s.termOf(e) != t && !m.partialAppends ||
				t == n.mem.term && s.contains(n.mem.last, e) {
				break
			}
			out = append(out, action{doAppend, id, t, uint8(e)})
		}
	}
	if n.role != follower {
		return out
	}
	if e := s.commonPrefix(n.mem.last, s.committed); e > n.mem.applied {
		out = append(out, action{kind: doApply, node: id, a: uint8(e)})
	}
	// Only a read can observe a deletion. On any other node it is the same as silence.
	if m.reads && id == s.reader && m.isRemoved(s, id) {
		out = append(out, action{kind: doDestroy, node: id})
	}
	for t := uint8(1); t <= m.terms; t++ {
		if s.terms[t].slept && m.acceptsNotice(n, t, s.terms[t].last) {
			out = append(out, action{kind: doNotice, node: id, a: t})
		}
	}
	return out
}

func (m *model) leaderActions(s *state, id nodeID, out []action) []action {
	n := &s.nodes[id]
	c := m.configAt(s, n.mem.applied)
	if s.newest < maxEntries {
		if s.writes < m.writes {
			low, high := m.nextTimestamps(n.clock)
			out = append(out, action{kind: doWrite, node: id, a: uint8(low)})
			if high != low {
				out = append(out, action{kind: doWrite, node: id, a: uint8(high)})
			}
		}
		if i := s.entries[n.mem.last].config; i == s.entries[n.mem.applied].config &&
			int(i)+1 < len(m.configs) {
			out = append(out, action{kind: doChange, node: id})
		}
	}
	for e := n.mem.last; e > n.mem.applied && s.termOf(e) == n.mem.term; e = s.entries[e].parent {
		var acks nodeSet
		for other, match := range n.match {
			if match >= e {
				acks |= setOf(nodeID(other))
			}
		}
		if c.isQuorum(acks) {
			out = append(out, action{kind: doCommit, node: id, a: uint8(e)})
		}
	}
	if n.mem.applied == n.mem.last && s.termOf(n.mem.last) == n.mem.term &&
		(c.outgoing == 0 || m.mutation == sleepWhileJoint) {
		out = append(out, action{kind: doSleep, node: id})
	}
	return out
}

func (s *state) isUpToDate(log, than entryID) bool {
	return s.termOf(log) > s.termOf(than) || s.termOf(log) == s.termOf(than) && log >= than
}

// isRemoved reports whether a committed change has removed the replica for good.
func (m *model) isRemoved(s *state, id nodeID) bool {
	for _, c := range m.configs[s.entries[s.committed].config:] {
		if c.has(id) {
			return false
		}
	}
	return true
}

func (m *model) campaign(s *state, a action) {
	n := &s.nodes[a.node]
	n.become(candidate)
	n.mem.term++
	m.sync(s, a.node)
	m.countVote(s, a.node, a.node)
}

// vote needs no stored vote, because a replica grants one only when it enters a term.
func (m *model) vote(s *state, a action) {
	n := &s.nodes[a.node]
	n.become(follower)
	n.mem.term = s.nodes[a.a].mem.term
	m.sync(s, a.node)
	m.countVote(s, nodeID(a.a), a.node)
}

func (m *model) countVote(s *state, id, voter nodeID) {
	c := &s.nodes[id]
	c.votes |= setOf(voter)
	if voter != id {
		c.voteStamp = max(c.voteStamp, s.nodes[voter].clock)
	}
	if m.configAt(s, c.mem.applied).isQuorum(c.votes) {
		c.advance(c.voteStamp)
		c.become(leader)
		s.terms[c.mem.term].last = c.mem.last
	}
}

func (m *model) write(s *state, a action) {
	s.nodes[a.node].advance(timestamp(a.a))
	s.writes++
	s.propose(a.node)
}

func (m *model) change(s *state, a action) { s.propose(a.node).config++ }

func (s *state) propose(id nodeID) *entry {
	n := &s.nodes[id]
	s.newest++
	e := &s.entries[s.newest]
	*e = entry{parent: n.mem.last, term: n.mem.term, ts: n.clock}
	e.config = s.entries[e.parent].config
	n.mem.last, s.terms[n.mem.term].last = s.newest, s.newest
	return e
}

func (m *model) appendEntries(s *state, a action) {
	n, last := &s.nodes[a.node], entryID(a.b)
	n.become(follower)
	n.mem.term = a.a
	n.advance(s.entries[last].ts)
	if !s.contains(n.mem.last, last) {
		n.mem.last = last
	}
	// An append with a change carries a commit index that covers the previous change.
	for e := last; e > n.mem.applied; e = s.entries[e].parent {
		if !s.isWrite(e) && s.entries[e].config < s.entries[last].config {
			n.mem.applied = e
		}
	}
}

// commit also applies the entries, and acknowledges their writes.
func (m *model) commit(s *state, a action) {
	n, e := &s.nodes[a.node], entryID(a.a)
	n.mem.applied = e
	if !s.contains(s.committed, e) {
		s.committed = e
	}
	if !m.configAt(s, e).has(a.node) {
		n.become(follower)
	}
}

func (m *model) apply(s *state, a action) { s.nodes[a.node].mem.applied = entryID(a.a) }

func (m *model) destroy(s *state, a action) {
	n := &s.nodes[a.node]
	n.become(destroyed)
	n.mem = stored{term: n.mem.term}
	m.sync(s, a.node)
}

// sync makes the journal durable, and acknowledges the log to the leader. A sync is possible after
// every step, so a crash can lose any suffix of the writes since the last required sync.
func (m *model) sync(s *state, id nodeID) {
	n := &s.nodes[id]
	old := n.disk
	n.disk = n.mem
	if m.mutation == markStaysOnDisk && n.mem.mark == 0 && n.crashesLeft > 0 {
		n.disk.mark = old.mark
	}
	if s.termOf(n.mem.last) != n.mem.term {
		return
	}
	for i := range s.nodes {
		if l := &s.nodes[i]; l.role == leader && l.mem.term == n.mem.term {
			l.match[id] = n.mem.last
		}
	}
}

func (m *model) crash(s *state, a action) {
	n := &s.nodes[a.node]
	if n.role != destroyed {
		n.become(follower)
	}
	n.mem, n.loads = n.disk, loadLog{}
	n.crashesLeft--
	if s.polled.has(a.node) {
		n.incarnation++
	}
	// The clock restarts at its durable bound. The worst case is a bound equal to the clock.
	if m.mutation == clockRestartsLow {
		n.clock = 0
	}
	if a.node == s.reader {
		s.agreed, s.read = 0, read{}
		for id := range nodeID(maxNodes) {
			m.timeout(s, action{node: id})
			s.peers[id] = peer{reply: s.peers[id].reply}
		}
	}
}
