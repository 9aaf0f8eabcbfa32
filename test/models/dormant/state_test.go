package dormant

import (
	"fmt"
	"math/bits"
)

// Capacities of a state. The bounds of a run are at most these.
const (
	maxNodes   = 4
	maxTerm    = 8
	maxEntries = 15
)

type (
	nodeID  uint8
	nodeSet uint8

	// entryID identifies a log entry, and therefore the whole log up to it. Zero is the empty log.
	// IDs increase along a log.
	entryID uint8

	timestamp uint8
)

// The three timestamps of an exhaustive search. See "Clocks" in the package comment.
const (
	belowPivot timestamp = iota
	pivot
	abovePivot
)

func setOf(nodes ...nodeID) nodeSet {
	var s nodeSet
	for _, n := range nodes {
		s |= 1 << n
	}
	return s
}

func (s nodeSet) has(n nodeID) bool { return s&(1<<n) != 0 }
func (s nodeSet) size() int         { return bits.OnesCount8(uint8(s)) }

func (s nodeSet) isMajorityOf(voters nodeSet) bool { return 2*(s&voters).size() > voters.size() }

// config is a Raft configuration. It is joint if outgoing is not empty.
type config struct{ voters, outgoing nodeSet }

func (c config) has(n nodeID) bool { return (c.voters | c.outgoing).has(n) }

func (c config) isQuorum(s nodeSet) bool {
	return s.isMajorityOf(c.voters) && (c.outgoing == 0 || s.isMajorityOf(c.outgoing))
}

// entry is a write, or a configuration change if its config differs from its parent's.
type entry struct {
	parent entryID
	term   uint8
	config uint8     // index in bounds.configs
	ts     timestamp // the version's timestamp; for a change, the leader's clock

	// closed is the highest timestamp that was read or announced with the data up to this entry.
	// Only the checker uses it.
	closed timestamp
}

// stored is the part of a replica that the journal holds.
type stored struct {
	term          uint8
	last, applied entryID
	mark          entryID // the mark (T, I) is the entry of term T at index I; zero if loaded
}

type role uint8

const (
	follower role = iota // dormant if it has a mark
	candidate
	leader
	loading // between the two steps of a load
	destroyed
)

// loadLog is a node's log of loaded ranges, reduced to what matters for one range.
type loadLog struct {
	start, end uint8 // positions before start have been dropped
	loaded     uint8 // the position after the range's latest load; zero if the log has no such load
}

type node struct {
	mem, disk   stored
	role        role
	clock       timestamp
	votes       nodeSet           // of a candidate
	voteStamp   timestamp         // the highest stamp on those votes
	match       [maxNodes]entryID // of a leader
	incarnation uint8
	loads       loadLog
	crashesLeft uint8
}

// termState stands for all messages that a term's leader has sent. They stay deliverable forever.
type termState struct {
	last  entryID // the leader's log; zero if the term has no leader
	slept bool    // the leader has sent the notice
}

type cursor struct{ incarnation, position uint8 }

type poll struct {
	outstanding bool
	ts          timestamp
	mark        entryID // optional
}

type reply struct {
	inFlight            bool
	reset, loaded, same bool
	cursor              cursor
}

// peer is the reader's record of a peer, and the messages between the two nodes.
type peer struct {
	cursor  cursor
	through timestamp
	poll    poll
	reply   reply
}

type readPhase uint8

const (
	readIdle readPhase = iota
	readBegun
	readFixed
	readConfirmed
	readOpened
)

type read struct {
	phase readPhase
	mark  entryID
	ts    timestamp
	view  entryID
	acked entryID // committed when the read began; zero for an explicit timestamp
}

// state is the whole system. All fields are bytes, so it is hashed as plain memory.
type state struct {
	nodes     [maxNodes]node
	entries   [maxEntries + 1]entry
	terms     [maxTerm + 1]termState
	newest    entryID
	writes    uint8
	committed entryID // the longest log that any leader has committed

	reader nodeID  // the only node that polls, reads and watches
	polled nodeSet // the peers that it polls
	agreed nodeSet // the bits of its mark
	peers  [maxNodes]peer
	read   read
}

// commonPrefix returns the longest log that is a prefix of both a and b.
func (s *state) commonPrefix(a, b entryID) entryID {
	for a != b {
		if a > b {
			a = s.entries[a].parent
		} else {
			b = s.entries[b].parent
		}
	}
	return a
}

func (s *state) contains(log, e entryID) bool { return s.commonPrefix(log, e) == e }

func (s *state) termOf(e entryID) uint8 { return s.entries[e].term }

func (s *state) isWrite(e entryID) bool {
	return s.entries[e].config == s.entries[s.entries[e].parent].config
}

// runsRaft reports whether the replica is loaded.
func (n *node) runsRaft() bool { return n.mem.mark == 0 && n.role <= leader }

func (n *node) become(r role) {
	n.role, n.votes, n.voteStamp, n.match = r, 0, 0, [maxNodes]entryID{}
}

func (n *node) advance(ts timestamp) { n.clock = max(n.clock, ts) }

// String summarizes the state for a trace.
func (s *state) String() string {
	text := ""
	for i := range s.nodes {
		if n := &s.nodes[i]; n.mem.term != 0 {
			text += fmt.Sprintf("n%d[%c t%d e%d/%d mark %d clock %d] ", i, "FCLlX"[n.role],
				n.mem.term, n.mem.applied, n.mem.last, n.mem.mark, n.clock)
		}
	}
	return text + fmt.Sprintf("agreed %04b", s.agreed)
}
