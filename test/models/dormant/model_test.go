package dormant

import "fmt"

// bounds limits a run.
type bounds struct {
	configs []config // the initial configuration, and the changes in the order of their proposal
	terms   uint8    // the highest term
	writes  uint8    // besides the initial version
	loads   uint8    // the highest position in a polled peer's load log, per incarnation
	crashes uint8    // in total in a search; per node in a walk
	stable  nodeSet  // nodes that do not crash in a search
	asleep  bool     // the first leader sleeps before anything else happens

	readers []reader
	reads   bool
	watch   bool

	overflow       bool // other ranges may fill a load log
	partialAppends bool // an append may end before the first entry of its leader's term
	exactClocks    bool // timestamps are integers, not classes around the pivot
}

// reader is a choice of the node that reads, and of the peers that it polls.
type reader struct {
	node   nodeID
	polled nodeSet
}

// mutation is a deliberate deviation from the protocol. See the table mutations.
type mutation uint8

const (
	unmodified mutation = iota
	readAsksNobody
	peerKeepsClock
	cursorSurvivesRestart
	loadNotLogged
	markStaysOnDisk
	noRecheck
	noticeIgnoresTerm
	noticeIgnoresLog
	noticeIgnoresApplied
	oldReplySetsBit
	lateReplyAccepted
	clockRestartsLow
	loadLoggedFirst
	overflowIgnored
	anyMarkAgrees
	readUsesPeek
	bitsOutliveMark
	nonVoterCounts
	sleepWhileJoint
	positionAboveClock
)

type model struct {
	bounds
	mutation mutation
	members  nodeSet // the readers, and the voters of all configurations
	coverage coverage
}

func newModel(b bounds, mu mutation) *model {
	m := &model{bounds: b, mutation: mu}
	for _, c := range b.configs {
		m.members |= c.voters
	}
	for _, r := range b.readers {
		m.members |= setOf(r.node)
	}
	return m
}

// initial returns a state in which n0 leads term 1, and all voters have applied one version.
func (m *model) initial(r reader) state {
	s := state{newest: 1, committed: 1, reader: r.node, polled: r.polled}
	s.entries[1].term = 1
	s.terms[1].last = 1
	for id := range nodeID(maxNodes) {
		n := &s.nodes[id]
		n.incarnation = 1
		if m.configs[0].has(id) {
			n.mem = stored{term: 1, last: 1, applied: 1}
		}
	}
	s.nodes[0].role = leader
	if m.asleep {
		m.sleep(&s, action{})
	}
	for id := range nodeID(maxNodes) {
		m.sync(&s, id)
	}
	return s
}

func (m *model) configAt(s *state, e entryID) config { return m.configs[s.entries[e].config] }

type kind uint8

const (
	doCampaign kind = iota
	doVote
	doWrite
	doChange
	doAppend
	doCommit
	doApply
	doDestroy
	doSync
	doCrash
	doSleep
	doNotice
	doLoad
	doFinishLoad
	doOverflow
	doPoll
	doAnswer
	doReceive
	doTimeout
	doBeginRead
	doFixNow
	doFixExplicit
	doConfirm
	doOpenView
	doFinishRead
	kinds
)

// action is one atomic step of a node. The meaning of a and b depends on the kind.
type action struct {
	kind kind
	node nodeID
	a, b uint8
}

// steps has each kind's text for traces, and its implementation.
var steps = [kinds]struct {
	format string // of node, a and b
	run    func(*model, *state, action)
}{
	doCampaign:    {"n%[1]d campaigns", (*model).campaign},
	doVote:        {"n%[1]d votes for n%[2]d", (*model).vote},
	doWrite:       {"n%[1]d proposes a write at %[2]d", (*model).write},
	doChange:      {"n%[1]d proposes the next configuration", (*model).change},
	doAppend:      {"n%[1]d appends up to e%[3]d in term %[2]d", (*model).appendEntries},
	doCommit:      {"n%[1]d commits e%[2]d", (*model).commit},
	doApply:       {"n%[1]d applies e%[2]d", (*model).apply},
	doDestroy:     {"n%[1]d deletes its removed replica", (*model).destroy},
	doSync:        {"n%[1]d syncs", func(m *model, s *state, a action) { m.sync(s, a.node) }},
	doCrash:       {"n%[1]d crashes and restarts", (*model).crash},
	doSleep:       {"n%[1]d sleeps", (*model).sleep},
	doNotice:      {"n%[1]d takes the mark of term %[2]d", (*model).notice},
	doLoad:        {"n%[1]d loads", (*model).load},
	doFinishLoad:  {"n%[1]d finishes loading", (*model).finishLoad},
	doOverflow:    {"n%[1]d overflows its load log", (*model).overflowLog},
	doPoll:        {"n%[1]d is sent a poll at %[2]d with mark %[3]d", (*model).poll},
	doAnswer:      {"n%[1]d answers", (*model).answer},
	doReceive:     {"n%[1]d's reply arrives", (*model).receive},
	doTimeout:     {"n%[1]d's poll times out", (*model).timeout},
	doBeginRead:   {"n%[1]d begins a read", (*model).beginRead},
	doFixNow:      {"n%[1]d takes %[2]d from its clock", (*model).fixTimestamp},
	doFixExplicit: {"n%[1]d takes the explicit timestamp %[2]d", (*model).fixTimestamp},
	doConfirm:     {"n%[1]d counts a majority", (*model).confirm},
	doOpenView:    {"n%[1]d opens its view", (*model).openView},
	doFinishRead:  {"n%[1]d finishes the read", (*model).finishRead},
}

func (a action) String() string { return fmt.Sprintf(steps[a.kind].format, a.node, a.a, a.b) }

// enabled appends the actions that are possible in s.
func (m *model) enabled(s *state, out []action) []action {
	for id := range nodeID(maxNodes) {
		if !m.members.has(id) {
			continue
		}
		out = m.nodeActions(s, id, out)
		switch n := &s.nodes[id]; {
		case n.role == leader:
			out = m.followerActions(s, id, m.leaderActions(s, id, out))
		case n.runsRaft():
			out = m.followerActions(s, id, out)
		}
		if s.polled.has(id) {
			out = m.pollActions(s, id, out)
		}
	}
	if m.reads {
		out = m.readActions(s, out)
	}
	return out
}

// step runs an action and returns the property that it violates, if any.
func (m *model) step(s *state, a action) property {
	if a.kind == doFinishRead && m.passesRecheck(s) && s.missesAcknowledged() {
		return freshRead
	}
	before := s.committed
	steps[a.kind].run(m, s, a)

	// A node that will not crash again loses nothing, so its unsynced states need no exploration.
	if n := &s.nodes[a.node]; n.crashesLeft == 0 && n.disk != n.mem {
		m.sync(s, a.node)
	}
	m.abandonFailedRead(s)
	if m.watch {
		m.announce(s)
	}
	switch {
	case !s.contains(s.committed, before):
		return raftSafety
	case s.commitsBelowClosed():
		return stableRead
	case m.leaderDespiteMarks(s):
		return noLaterLeader
	}
	return ""
}

// nextTimestamps returns the two results of Now that a run tries: the lowest, and one after the
// wall clock has jumped forward. They are equal if only one is possible.
func (m *model) nextTimestamps(clock timestamp) (low, high timestamp) {
	switch {
	case m.exactClocks:
		return clock + 1, clock + 4
	case clock == belowPivot:
		return belowPivot, abovePivot
	}
	return abovePivot, abovePivot
}
