package ranges

import (
	"encoding/binary"
	"slices"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
)

// leaseCounts counts the ranges that this node leads, grouped by the set of voter nodes on which
// their leases depend. A replica moves between groups when its leadership or configuration changes,
// so reading the counts takes time proportional to the number of sets rather than ranges. A
// three-node cluster has one set.
type leaseCounts struct {
	mu   sync.Mutex
	sets map[string]int // keyed by voterNodes; no zero counts
}

// publish makes s the replica's state. It must run on the Raft worker, or before other goroutines
// can see the replica.
func (r *Replica) publish(s *state) {
	old := r.state.Load()
	if old != nil && !s.keepsData(old) {
		r.gaps.Reset(&r.table.gaps)
	}
	if old == nil || old.applied != s.applied {
		r.touch()
	}
	r.state.Store(s)
	r.table.leaseCounts.move(old, s)
}

// move updates the counts for a state change from old, which may be nil, to now. Most changes only
// raise the applied index, and are detected without taking the lock.
func (c *leaseCounts) move(old, now *state) {
	was, is := old != nil && old.leads(), now.leads()
	if !was && !is || was && is && old.desc == now.desc && old.conf == now.conf {
		return
	}
	var from, to string
	if was {
		from = voterNodes(old)
	}
	if is {
		to = voterNodes(now)
	}
	if from == to {
		return // still the leader, with the same voter nodes (voterNodes never returns "")
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.sets == nil {
		c.sets = make(map[string]int)
	}
	if is {
		c.sets[to]++
	}
	if was {
		if c.sets[from]--; c.sets[from] == 0 {
			delete(c.sets, from)
		}
	}
}

// voterNodes encodes the voters' nodes: each half of the configuration, sorted and prefixed with
// its length. Ranges whose leases depend on the same nodes have the same encoding.
func voterNodes(s *state) string {
	var key []byte
	for _, half := range [][]uint64{s.conf.GetVoters(), s.conf.GetVotersOutgoing()} {
		nodes := make([]uint64, len(half))
		for i, v := range half {
			nodes[i] = uint64(descriptor.Node(s.desc, ids.ReplicaID(v)))
		}
		slices.Sort(nodes)
		key = binary.AppendUvarint(key, uint64(len(nodes)))
		for _, n := range nodes {
			key = binary.AppendUvarint(key, n)
		}
	}
	return string(key)
}

// Leases returns the number of ranges for which this node is a ready leader, and how many of those
// currently have node support from a majority of voters (in both halves, if joint). supported
// reports whether another node currently supports this one.
//
// Support is necessary for lease reads but not sufficient, so each read makes its own check: the
// voters must also have acknowledged this leadership, which takes a round trip after an election,
// and a leader gives up its lease during a transfer. The cost is proportional to the number of
// distinct voter sets. Leases is safe for concurrent use.
func (t *Table) Leases(supported func(ids.NodeID) bool) (held, led int) {
	c := &t.leaseCounts
	c.mu.Lock()
	defer c.mu.Unlock()
	answers := make(map[ids.NodeID]bool)
	counts := func(n ids.NodeID) bool {
		ok, known := answers[n]
		if !known {
			ok = n == t.cfg.Node || n != 0 && supported(n)
			answers[n] = ok
		}
		return ok
	}
	for set, ranges := range c.sets { // iteration order does not affect the sums
		led += ranges
		if !t.cfg.QuorumReads && hasQuorum(set, counts) {
			held += ranges
		}
	}
	return held, led
}

// hasQuorum reports whether counts is true for a majority of each half of a set encoded by
// voterNodes.
func hasQuorum(set string, counts func(ids.NodeID) bool) bool {
	key := []byte(set)
	next := func() uint64 {
		v, size := binary.Uvarint(key)
		key = key[size:]
		return v
	}
	for len(key) > 0 {
		size, have := next(), uint64(0)
		for range size {
			if counts(ids.NodeID(next())) {
				have++
			}
		}
		if size > 0 && have <= size/2 {
			return false
		}
	}
	return true
}

// HoldsLease reports whether this node currently holds the lease for range id, and in which term.
// It is used by the simulator and is safe for concurrent use.
func (t *Table) HoldsLease(id ids.RangeID) (ids.Term, bool) {
	r := t.loaded(id)
	if r == nil {
		return 0, false
	}
	s := r.state.Load()
	return s.lead.term, s.lead.isLeader && !s.destroyed && r.holdsLease(s.lead.term, 0)
}

// EachLease calls f for each range whose lease this node currently holds, ordered by range ID. It
// is used by the simulator and is safe for concurrent use.
func (t *Table) EachLease(f func(id ids.RangeID, term ids.Term)) {
	for _, r := range t.all() {
		if term, ok := t.HoldsLease(r.id); ok {
			f(r.id, term)
		}
	}
}

// WalkLeases is like Leases but checks every range's lease individually. It is meant for tests and
// the simulator.
func (t *Table) WalkLeases() (held, led int) {
	for _, r := range t.all() {
		s := r.state.Load()
		if !s.leads() {
			continue
		}
		led++
		if r.holdsLease(s.lead.term, 0) {
			held++
		}
	}
	return held, led
}
