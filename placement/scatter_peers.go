package placement

import (
	"fmt"
	"slices"
)

// spreadShift is pair in a cluster that limits peers. It chooses the shift of r that most lowers
// the sum of the squared replica counts of the span, among those to the nodes that have the fewest.
func (s *spanScan) spreadShift(r *rangeState) (best shift) {
	gain := func(m shift) float64 {
		sum := -len(m.in)
		for i := range m.in {
			if s.needless(r, m.out[i], m.in[i]) {
				return 0
			}
			sum += s.of(m.out[i].id).replicas - s.of(m.in[i].id).replicas
		}
		return float64(sum) / float64(len(m.in))
	}
	targets := s.targets(r.rule)
	for _, h := range targets[:min(len(targets), extremeNodes)] {
		m, work := s.c.bestShift(r, h.n, gain)
		s.tries -= work * r.rule.Replicas
		if m.r != nil && (best.r == nil || gain(m) > gain(best)) {
			best = m
		}
	}
	return best
}

// shiftRange is moveReplica in a cluster that limits peers.
func (s *spanScan) shiftRange(m shift) bool {
	r := m.r
	if why := s.whyNotShifting(m); why != "" {
		s.bar.waits(r, why)
		return false
	}
	keepsEven := func(weight float64) bool {
		for i := range m.in {
			if !s.keepsEven(m.out[i], m.in[i], weight) {
				return false
			}
		}
		return true
	}
	var back shift
	if !keepsEven(r.weight()) {
		s.examine(&m.in[0].holds, maxExchangeScan, func(o *rangeState) (enough bool) {
			other := shiftOf(o, append(nodesWithout(o.home, m.in), m.out...))
			if s.within[o.id()] || len(other.in) != len(m.out) || !s.c.permits(other) ||
				o.id() == systemRange || other.cost().excess > 0 ||
				!keepsEven(r.weight()-o.weight()) {
				return false
			}
			if why := s.whyNotShifting(other); why != "" {
				s.bar.waits(o, why)
			} else {
				back = other
			}
			return back.r != nil
		})
		if back.r == nil {
			s.bar.stays("nodes would hold unequal amounts of data")
			return false
		}
	}
	s.shift(m, kindRequest, fmt.Sprintf("scatter: %v holds %d replicas of the span, %v holds %d",
		m.out[0].id, s.of(m.out[0].id).replicas, m.in[0].id, s.of(m.in[0].id).replicas))
	if back.r != nil {
		s.shift(back, kindRequest, fmt.Sprintf("scatter: in exchange for %v", r.id()))
	}
	for i := range m.in {
		s.of(m.out[i].id).replicas--
		s.of(m.in[i].id).replicas++
	}
	return true
}

func (s *spanScan) whyNotShifting(m shift) string {
	at := max(0, slices.IndexFunc(m.in,
		func(n *node) bool { return !s.c.mayReceiveForBalance(n, m.r.load.bytes) }))
	_, why := s.replicaSteps(m.r, m.out[at], m.in[at])
	return why
}
