package dormant

// nodeActions appends the steps that do not need a loaded replica.
func (m *model) nodeActions(s *state, id nodeID, out []action) []action {
	n := &s.nodes[id]
	if n.crashesLeft > 0 {
		out = append(out, action{kind: doCrash, node: id})
		if n.disk != n.mem {
			out = append(out, action{kind: doSync, node: id})
		}
	}
	switch {
	case n.role == loading:
		return append(out, action{kind: doFinishLoad, node: id})
	case n.loads.end >= m.loads:
		return out
	case n.mem.mark != 0:
		out = append(out, action{kind: doLoad, node: id})
	}
	if m.overflow && s.polled.has(id) {
		out = append(out, action{kind: doOverflow, node: id})
	}
	return out
}

func (m *model) sleep(s *state, a action) {
	n := &s.nodes[a.node]
	n.become(follower)
	s.terms[n.mem.term].slept = true
	s.setMark(a.node, n.mem.last)
}

func (m *model) acceptsNotice(n *node, term uint8, last entryID) bool {
	sameTerm := n.mem.term == term || m.mutation == noticeIgnoresTerm
	sameLast := n.mem.last == last
	sameApplied := n.mem.applied == last || m.mutation == noticeIgnoresApplied
	return sameTerm && (sameLast && sameApplied || m.mutation == noticeIgnoresLog)
}

func (m *model) notice(s *state, a action) { s.setMark(a.node, s.terms[a.a].last) }

func (s *state) setMark(id nodeID, mark entryID) {
	s.nodes[id].mem.mark = mark
	if id == s.reader {
		s.agreed = 0
	}
}

// load drops the mark. A polled node logs the load in a second step, and only then runs Raft.
func (m *model) load(s *state, a action) {
	n := &s.nodes[a.node]
	if s.polled.has(a.node) {
		n.role = loading
		if m.mutation == loadLoggedFirst {
			n.loads.add()
			return
		}
	}
	n.mem.mark = 0
	if a.node == s.reader && m.mutation != bitsOutliveMark {
		s.agreed = 0
	}
}

func (m *model) finishLoad(s *state, a action) {
	n := &s.nodes[a.node]
	n.role, n.mem.mark = follower, 0
	if m.mutation != loadNotLogged && m.mutation != loadLoggedFirst {
		n.loads.add()
	}
}

func (l *loadLog) add() {
	l.end++
	l.loaded = l.end
}

// overflowLog loads other ranges until the log has dropped all earlier positions.
func (m *model) overflowLog(s *state, a action) {
	l := &s.nodes[a.node].loads
	*l = loadLog{start: l.end + 1, end: l.end + 1}
}

func (m *model) pollActions(s *state, id nodeID, out []action) []action {
	p, n := &s.peers[id], &s.nodes[s.reader]
	if p.poll.outstanding {
		// A second answer is the effect of a duplicated request.
		out = append(out, action{kind: doAnswer, node: id}, action{kind: doTimeout, node: id})
		if p.reply.inFlight {
			out = append(out, action{kind: doReceive, node: id})
		}
		return out
	}
	// Other work on the node may have advanced the clock before Peek.
	highest := max(n.clock, pivot)
	if m.exactClocks {
		highest = n.clock + 1
	}
	for ts := n.clock; ts <= highest; ts++ {
		out = append(out, action{doPoll, id, uint8(ts), 0})
		if n.mem.mark != 0 {
			out = append(out, action{doPoll, id, uint8(ts), uint8(n.mem.mark)})
		}
	}
	return out
}

func (m *model) poll(s *state, a action) {
	ts := timestamp(a.a)
	s.nodes[s.reader].advance(ts)
	if !m.exactClocks {
		ts = min(ts, pivot) // a higher value would only advance the peer's clock further
	}
	s.peers[a.node].poll = poll{outstanding: true, ts: ts, mark: entryID(a.b)}
}

func (m *model) answer(s *state, a action) {
	n, p := &s.nodes[a.node], &s.peers[a.node]
	if m.mutation != peerKeepsClock {
		n.advance(p.poll.ts)
	}
	restarted := p.cursor.incarnation != n.incarnation && m.mutation != cursorSurvivesRestart
	dropped := p.cursor.position < n.loads.start && m.mutation != overflowIgnored
	p.reply = reply{
		inFlight: true,
		reset:    restarted || dropped,
		loaded:   !restarted && !dropped && n.loads.loaded > p.cursor.position,
		same: p.poll.mark != 0 && n.mem.mark != 0 &&
			(s.termOf(n.mem.mark) == s.termOf(p.poll.mark) || m.mutation == anyMarkAgrees),
		cursor: cursor{n.incarnation, n.loads.end},
	}
}

func (m *model) receive(s *state, a action) {
	p, mark := &s.peers[a.node], s.nodes[s.reader].mem.mark
	// The bits belong to the mark, so a reply finds none to change while the replica is loaded.
	if mark != 0 {
		if p.reply.reset || p.reply.loaded {
			s.agreed &^= setOf(a.node)
		}
		if p.reply.same && (mark == p.poll.mark || m.mutation == oldReplySetsBit) {
			s.agreed |= setOf(a.node)
		}
	}
	*p = peer{cursor: p.reply.cursor, through: p.poll.ts}
}

// timeout drops the reply in flight, because the reader would ignore it.
func (m *model) timeout(s *state, a action) {
	p := &s.peers[a.node]
	p.poll = poll{}
	if m.mutation != lateReplyAccepted {
		p.reply = reply{}
	}
}

// isConfirmed reports whether the reader, and the peers that agreed through ts, are a majority of
// the mark's voters.
func (m *model) isConfirmed(s *state, mark entryID, ts timestamp) bool {
	voters, count := m.configAt(s, mark).voters, 0
	if voters.has(s.reader) || m.mutation == nonVoterCounts {
		count++
	}
	for id := range nodeID(maxNodes) {
		if (s.agreed & voters).has(id) && s.peers[id].through >= ts {
			count++
		}
	}
	return 2*count > voters.size()
}

// announce announces the watch's position. It runs after every step, which is the worst case.
func (m *model) announce(s *state) {
	n := &s.nodes[s.reader]
	if n.mem.mark == 0 {
		return
	}
	highest := n.clock
	if !m.exactClocks && (highest > pivot || m.mutation == positionAboveClock) {
		highest = pivot
	}
	data := &s.entries[n.mem.applied]
	for p := highest; p > data.closed; p-- {
		if m.isConfirmed(s, n.mem.mark, p) {
			data.closed = p
			m.coverage.note(s, &m.coverage.positions)
		}
	}
}

func (m *model) readActions(s *state, out []action) []action {
	n, next := &s.nodes[s.reader], action{node: s.reader}
	switch s.read.phase {
	case readIdle:
		if n.mem.mark == 0 {
			return out
		}
		next.kind = doBeginRead
	case readBegun:
		return m.timestampActions(s, out)
	case readFixed:
		if !m.isConfirmed(s, s.read.mark, s.read.ts) && m.mutation != readAsksNobody {
			return out
		}
		next.kind = doConfirm
	case readConfirmed:
		next.kind = doOpenView
	case readOpened:
		next.kind = doFinishRead
	}
	return append(out, next)
}

func (m *model) timestampActions(s *state, out []action) []action {
	clock := s.nodes[s.reader].clock
	fix := func(k kind, ts timestamp) { out = append(out, action{k, s.reader, uint8(ts), 0}) }
	if m.exactClocks {
		low, high := m.nextTimestamps(clock)
		if m.mutation == readUsesPeek {
			low = clock
		}
		fix(doFixNow, low)
		fix(doFixNow, high)
		fix(doFixExplicit, max(clock, 2)-1)
		fix(doFixExplicit, high)
		return out
	}
	if clock < pivot || clock == pivot && m.mutation == readUsesPeek {
		fix(doFixNow, pivot)
	}
	fix(doFixExplicit, pivot)
	return out
}

func (m *model) beginRead(s *state, a action) {
	s.read = read{phase: readBegun, mark: s.nodes[a.node].mem.mark, acked: s.committed}
}

func (m *model) fixTimestamp(s *state, a action) {
	s.read.phase, s.read.ts = readFixed, timestamp(a.a)
	s.nodes[a.node].advance(s.read.ts)
	if a.kind == doFixExplicit {
		s.read.acked = 0
	}
}

func (m *model) confirm(s *state, _ action) { s.read.phase = readConfirmed }

func (m *model) openView(s *state, a action) {
	s.read.phase, s.read.view = readOpened, s.nodes[a.node].mem.applied
}

// passesRecheck compares marks by value, so a mark that was dropped and taken again passes.
func (m *model) passesRecheck(s *state) bool {
	return s.nodes[s.reader].mem.mark == s.read.mark || m.mutation == noRecheck
}

func (m *model) finishRead(s *state, _ action) {
	if m.passesRecheck(s) {
		view := &s.entries[s.read.view]
		view.closed = max(view.closed, s.read.ts)
		m.coverage.note(s, &m.coverage.reads)
	}
	s.read = read{}
}

// abandonFailedRead ends a read whose mark cannot return, because the reader has left its term.
// The recheck would fail, so this only saves states.
func (m *model) abandonFailedRead(s *state) {
	if s.read.phase != readIdle && !m.passesRecheck(s) &&
		s.nodes[s.reader].mem.term > s.termOf(s.read.mark) {
		s.read = read{}
	}
}
