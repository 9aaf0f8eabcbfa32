package sim

import (
	"bytes"
	"time"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// mergeOne merges two adjacent ranges, bypassing the placement driver. It moves both leaders to one
// node, starts the merge there, and may inject a fault during it.
func (s *Sim) mergeOne() {
	list := s.checker.tiles.list
	if len(list) < 3 {
		return
	}
	at := 1 + s.nemesisRand.IntN(len(list)-2) // skip the system range
	s.mergePair(list[at], list[at+1])
}

func (s *Sim) mergePair(left, right *metapb.RangeDescriptor) {
	n := s.lastLeader(left.Start)
	if n == nil || n.paused {
		return
	}
	if !n.table.Leads(rangeOf(right)) {
		s.transferTo(n, right)
		s.loop.after(between(s.nemesisRand, 5*time.Millisecond, 500*time.Millisecond), func() {
			s.disturb(n)
			s.startMerge(n, left.Start, right.Start)
		})
		return
	}
	s.disturb(n)
	s.startMerge(n, left.Start, right.Start)
}

// leads returns a serving node that leads a key's range, or nil.
func (s *Sim) leads(key []byte) *node {
	for _, n := range s.machines {
		if r, _, ok := pick(n, key); ok && n.table.Leads(r) {
			return n
		}
	}
	return nil
}

// transferTo transfers a range's leadership to n.
func (s *Sim) transferTo(n *node, d *metapb.RangeDescriptor) {
	leader := s.lastLeader(d.Start)
	if leader == nil {
		return
	}
	for _, r := range d.Replicas {
		if s.nodeOf(r.NodeId) == n {
			o := &metapb.Order{
				RangeId: d.RangeId, Kind: metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER,
				NodeId: r.NodeId, ReplicaId: r.ReplicaId, Reason: "nemesis",
			}
			leader.run(func() { s.runCommand(leader, o) })
		}
	}
}

// startMerge commands a node to merge the ranges that start at two keys.
func (s *Sim) startMerge(n *node, first, second []byte) {
	if s.quiet || !n.alive || n.table == nil {
		return
	}
	left, _, ok := n.table.Route(first)
	right, _, also := n.table.Route(second)
	if !ok || !also || !bytes.Equal(left.End, right.Start) {
		return
	}
	o := &metapb.Order{
		RangeId: left.RangeId, Generation: left.Generation,
		Kind:         metapb.OrderKind_ORDER_KIND_MERGE,
		OtherRangeId: right.RangeId, OtherGeneration: right.Generation, Reason: "nemesis",
	}
	n.run(func() { s.runCommand(n, o) })
}

// faultOnFreeze may inject a fault at the most critical moment, when a range has just frozen and is
// about to be absorbed. Sometimes it isolates a node for so long that the node needs a snapshot of
// the merged range.
func (s *Sim) faultOnFreeze(d *metapb.RangeDescriptor) {
	if s.quiet || !chance(s.nemesisRand, s.options.Placement.FreezeFaults) {
		return
	}
	n := s.nodeOf(d.Replicas[s.nemesisRand.IntN(len(d.Replicas))].NodeId)
	if n == nil {
		return
	}
	soon := between(s.nemesisRand, 0, 40*time.Millisecond)
	if n.alive && chance(s.nemesisRand, 0.3) {
		n.crashIn = 1 + s.nemesisRand.IntN(10)
		return
	}
	s.loop.after(soon, func() {
		if !n.alive || n.isolated || !s.mayBreakOneMore() {
			return
		}
		s.count("freeze_faults")
		s.loop.tracef("isolate %s during a merge", n)
		n.isolated = true
		s.cut(n, true)
		s.loop.after(between(s.nemesisRand, time.Second, 12*time.Second), func() {
			n.isolated = false
			s.cut(n, false)
		})
	})
}

// disturb may inject a fault during a merge led by n.
func (s *Sim) disturb(n *node) {
	if s.quiet {
		return
	}
	m := s.machine()
	if chance(s.nemesisRand, 0.5) {
		m = n
	}
	soon := between(s.nemesisRand, 0, 60*time.Millisecond)
	switch p := s.nemesisRand.IntN(10); {
	case p < 2 && m.alive && s.mayBreakOneMore():
		// the crash may fall between two writes of this merge
		m.crashIn = 1 + s.nemesisRand.IntN(20)
	case p < 4:
		s.loop.after(soon, func() {
			if m.alive {
				s.strand(m)
			}
		})
	case p < 5:
		s.loop.after(soon, func() { s.commandOne(metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER) })
	case p < 6:
		s.loop.after(soon, s.splitOne)
	}
}
