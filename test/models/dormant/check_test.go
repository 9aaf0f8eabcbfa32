package dormant

import (
	"fmt"
	"hash/maphash"
	"math/rand/v2"
	"slices"
	"strings"
)

// property names a violated property. It is empty if all of them hold.
type property string

const (
	freshRead     property = "a read missed an acknowledged write"
	stableRead    property = "a view lacks a committed version at or below its timestamp"
	noLaterLeader property = "a later leader exists while a majority holds a mark"
	raftSafety    property = "a committed entry was replaced" // checks the model's own Raft
)

// missesAcknowledged reports whether the read omits a write that was acknowledged before it began.
func (s *state) missesAcknowledged() bool {
	for e := s.read.acked; e != 0; e = s.entries[e].parent {
		if s.isWrite(e) && (!s.contains(s.read.view, e) || s.entries[e].ts > s.read.ts) {
			return true
		}
	}
	return false
}

// commitsBelowClosed reports whether a committed version is at or below a timestamp that was read
// or announced with a shorter log. Every view is a prefix of the committed log.
func (s *state) commitsBelowClosed() bool {
	lowest := ^timestamp(0) // of the versions after e
	for e := s.committed; ; e = s.entries[e].parent {
		if closed := s.entries[e].closed; closed != 0 && lowest <= closed {
			return true
		}
		if e == 0 {
			return false
		}
		if s.isWrite(e) {
			lowest = min(lowest, s.entries[e].ts)
		}
	}
}

func (m *model) leaderDespiteMarks(s *state) bool {
	elected := m.terms
	for s.terms[elected].last == 0 {
		elected--
	}
	for i := range s.nodes {
		mark := s.nodes[i].mem.mark
		if mark == 0 || s.termOf(mark) == elected {
			continue
		}
		var holders nodeSet
		for id := range nodeID(maxNodes) {
			if s.nodes[id].mem.mark == mark {
				holders |= setOf(id)
			}
		}
		if holders.isMajorityOf(m.configAt(s, mark).voters) {
			return true
		}
	}
	return false
}

// coverage counts the steps that served a read or announced a position, so that a run cannot pass
// merely because it served nothing.
type coverage struct {
	reads, positions int

	afterWake, afterChange, afterRestart int // of the reads and positions together
}

func (c *coverage) note(s *state, counter *int) {
	*counter++
	mark := &s.entries[s.nodes[s.reader].mem.mark]
	if mark.term > 1 {
		c.afterWake++
	}
	if mark.config > 0 {
		c.afterChange++
	}
	for id := range nodeID(maxNodes) {
		if s.agreed.has(id) && s.peers[id].cursor.incarnation > 1 {
			c.afterRestart++
			break
		}
	}
}

// result is the outcome of a search or a walk. The trace leads from start to the violation.
type result struct {
	states   int
	violated property
	start    state
	trace    []action
}

// format replays the trace.
func (m *model) format(r result) string {
	var b strings.Builder
	s := r.start
	fmt.Fprintf(&b, "%s, in %d steps; the reader is n%d\n", r.violated, len(r.trace), s.reader)
	for _, a := range r.trace {
		m.step(&s, a)
		fmt.Fprintf(&b, "%-40s %s\n", a, &s)
	}
	return b.String()
}

// initialStates returns a state for each reader and each distribution of the crashes over the
// nodes. Choosing those nodes in advance lets all others sync after every step.
func (m *model) initialStates() []state {
	var states []state
	var distribute func(s state, from nodeID, crashes uint8)
	distribute = func(s state, from nodeID, crashes uint8) {
		if crashes == 0 {
			states = append(states, s)
			return
		}
		for id := from; id < maxNodes; id++ {
			if (m.members &^ m.stable).has(id) {
				next := s
				next.nodes[id].crashesLeft++
				distribute(next, id, crashes-1)
			}
		}
	}
	for _, r := range m.readers {
		distribute(m.initial(r), 0, m.crashes)
	}
	return states
}

// maxStates limits a search to a few gigabytes of memory. A search that reaches it is incomplete.
const maxStates = 30_000_000

// search visits all reachable states breadth first, so a trace is a shortest one.
func (m *model) search() result {
	type origin struct {
		parent uint32
		action action
	}
	var (
		starts  = m.initialStates()
		level   = slices.Clone(starts)
		origins = make([]origin, len(starts)) // of all states, in the order of their discovery
		seen    = newStateSet()
		next    []state
		actions []action
		s       state
	)
	for i := range starts {
		seen.add(&starts[i])
	}
	for ; len(level) > 0 && len(origins) < maxStates; level, next = next, level[:0] {
		first := len(origins) - len(level)
		for i := range level {
			actions = m.enabled(&level[i], actions[:0])
			for _, a := range actions {
				s = level[i]
				if violated := m.step(&s, a); violated != "" {
					trace, at := []action{a}, first+i
					for ; at >= len(starts); at = int(origins[at].parent) {
						trace = append(trace, origins[at].action)
					}
					slices.Reverse(trace)
					return result{len(origins), violated, starts[at], trace}
				}
				if seen.add(&s) {
					next = append(next, s)
					origins = append(origins, origin{uint32(first + i), a})
				}
			}
		}
	}
	return result{states: len(origins)}
}

// stateSet is an open-addressing table of 64-bit fingerprints, as in TLC. With 30 million states,
// the probability that a collision hides one is below 1 in 10,000.
type stateSet struct {
	seed  maphash.Seed
	slots []uint64
	count int
}

func newStateSet() *stateSet {
	return &stateSet{seed: maphash.MakeSeed(), slots: make([]uint64, 1<<12)}
}

// add reports whether the state is new.
func (t *stateSet) add(s *state) bool {
	if !t.insert(max(maphash.Comparable(t.seed, *s), 1)) {
		return false
	}
	if t.count++; 2*t.count > len(t.slots) {
		old := t.slots
		t.slots = make([]uint64, 2*len(old))
		for _, fingerprint := range old {
			if fingerprint != 0 {
				t.insert(fingerprint)
			}
		}
	}
	return true
}

func (t *stateSet) insert(fingerprint uint64) bool {
	mask := uint64(len(t.slots) - 1)
	for i := fingerprint & mask; ; i = (i + 1) & mask {
		switch t.slots[i] {
		case fingerprint:
			return false
		case 0:
			t.slots[i] = fingerprint
			return true
		}
	}
}

// maxWalkClock ends a walk before a timestamp overflows.
const maxWalkClock = 240

// walk takes random steps. Each walk draws its own weights for the kinds of action, so that some
// walks have frequent faults and others make long progress.
func (m *model) walk(rng *rand.Rand, length int) result {
	s := m.initial(m.readers[rng.IntN(len(m.readers))])
	for i := range s.nodes {
		s.nodes[i].crashesLeft = uint8(rng.IntN(int(m.crashes) + 1))
	}
	var weights [kinds]int
	for k := range kinds {
		switch weights[k] = 1 << rng.IntN(4); k {
		case doCampaign, doCrash, doOverflow, doDestroy, doTimeout:
		case doLoad, doWrite, doChange:
			weights[k] *= 4
		case doPoll, doAnswer, doBeginRead:
			weights[k] *= 8
		default:
			weights[k] *= 32
		}
	}
	r := result{start: s, trace: make([]action, 0, length)}
	var actions []action
	for r.states < length && r.violated == "" {
		actions = m.enabled(&s, actions[:0])
		total := 0
		for _, a := range actions {
			total += weights[a.kind]
		}
		i := 0
		for pick := rng.IntN(total); pick >= weights[actions[i].kind]; i++ {
			pick -= weights[actions[i].kind]
		}
		r.states++
		r.trace = append(r.trace, actions[i])
		r.violated = m.step(&s, actions[i])
		if max(s.nodes[s.reader].clock, s.nodes[actions[i].node].clock) > maxWalkClock {
			break
		}
	}
	return r
}
