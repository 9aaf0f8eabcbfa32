package placement

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

// If peers are limited, a node may be able to take a replica only if others move with it, to that
// node's peers. This file finds and plans such moves.

// maxShiftSearch limits the partial replica sets that one search tries.
const maxShiftSearch = 128

// shift is the move of a range to another set of nodes.
type shift struct {
	r       *rangeState
	to      []*node
	out, in []*node // the nodes that lose a replica, and as many that gain one
}

func shiftOf(r *rangeState, to []*node) shift {
	return shift{
		r: r, to: slices.Clone(to), in: nodesWithout(to, r.home), out: nodesWithout(r.home, to),
	}
}

func nodesWithout(all, some []*node) []*node {
	return slices.DeleteFunc(slices.Clone(all),
		func(n *node) bool { return slices.Contains(some, n) })
}

func (m shift) ids() []ids.NodeID {
	all := make([]ids.NodeID, len(m.to))
	for i, n := range m.to {
		all[i] = n.id
	}
	slices.Sort(all)
	return all
}

func (m shift) cost() peerCost { return m.r.rule.peers.cost(m.r.home, m.to) }

// usable reports whether a shift may involve n, which may have to take over leadership.
func (c *cluster) usable(n *node) bool {
	return n.mayHold() && n.mayLead() && c.now >= n.sched.shunUntil && !c.distrusts(n)
}

// permits is mayReplace for a shift.
func (c *cluster) permits(m shift) bool {
	r, rank := m.r, len(m.r.rule.Leaders)
	var room [maxVoters]rules.Labels
	labels := room[:0]
	for _, n := range m.to {
		if !c.usable(n) || !r.rule.Allows(n.labels) || r.rule.Bars(labels, n.labels) {
			return false
		}
		labels, rank = append(labels, n.labels), min(rank, r.rank(n))
	}
	return len(m.in) > 0 && len(m.in) == len(m.out) &&
		!slices.ContainsFunc(m.out, func(n *node) bool { return r.rank(n) < rank }) &&
		r.rule.Collisions(labels) <= c.collisions(r)
}

// shifts visits the permitted shifts of r to sets that contain the seeds, and otherwise only nodes
// that the rest accept as peers. Those come from the first seed's preferred peers, r's voters and
// more. It returns the work done.
func (c *cluster) shifts(r *rangeState, seeds, more []*node, visit func(shift)) (work int) {
	g := r.rule.peers
	pool := slices.Concat(r.home, nodesWithout(g.of(seeds[0]).preferred, r.home))
	pool = append(pool, nodesWithout(more, pool)...)
	compatible := func(pool []*node, n *node) []*node {
		return slices.DeleteFunc(slices.Clone(pool), func(o *node) bool {
			return o == n || !g.accepts(n, o) || !g.accepts(o, n)
		})
	}
	for _, n := range seeds {
		pool = compatible(pool, n)
	}
	var extend func(set, pool []*node)
	extend = func(set, pool []*node) {
		for i, n := range pool {
			if len(set)+len(pool)-i < len(r.home) || work == maxShiftSearch {
				return
			}
			if work++; len(set)+1 < len(r.home) {
				extend(append(set, n), compatible(pool[i+1:], n))
			} else if m := shiftOf(r, append(set, n)); c.permits(m) {
				visit(m)
			}
		}
	}
	if len(seeds) < len(r.home) {
		extend(slices.Clone(seeds), pool)
	} else if m := shiftOf(r, seeds); c.permits(m) {
		visit(m)
	}
	return work + 1
}

// bestShift returns the shift of r to n that has the highest positive gain and adds no excess.
func (c *cluster) bestShift(
	r *rangeState, n *node, gain func(shift) float64,
) (best shift, work int) {
	if r.id() == systemRange {
		return best, 0 // the driver runs on its leader
	}
	highest := 0.0
	work = c.shifts(r, []*node{n}, nil, func(m shift) {
		if g := gain(m); g > highest && m.cost().excess <= 0 {
			best, highest = m, g
		}
	})
	return best, work
}

// receivable reports whether all new nodes of a shift have room for a snapshot now.
func (c *cluster) receivable(m shift) bool {
	return !slices.ContainsFunc(m.in,
		func(n *node) bool { return !c.mayReceiveForBalance(n, m.r.load.bytes) })
}

// shiftSteps returns the steps of a shift, after which lead leads the range unless it is 0.
func (c *cluster) shiftSteps(m shift, lead ids.NodeID) []step {
	target := m.ids()
	slices.SortStableFunc(target, func(a, b ids.NodeID) int { // the first is preferred as leader
		x, y := c.nodes[a], c.nodes[b]
		return cmp.Or(cmp.Compare(m.r.rank(x), m.r.rank(y)), cmp.Compare(x.leaders(), y.leaders()))
	})
	steps := c.relocation(m.r, target, lead)
	for i := range steps {
		steps[i].reserved = true
	}
	return steps
}

func (p *pass) shift(m shift, k kind, why string) {
	p.move(newOperator(m.r, k, fmt.Sprintf("%s: moving to %s", why, names(m.ids())),
		p.c.shiftSteps(m, 0)...))
}

// coolingSteps returns the steps that take r's load off a hot node, and to the node to and its
// peers. The load of writes falls on all new replicas, so each of them must be cool enough.
func (p *pass) coolingSteps(f *loadGroup, r *rangeState, from, to *node) []step {
	what, writes := f.of.of(r.load), f.of == ofWrites
	m, _ := p.c.bestShift(r, to, func(m shift) float64 {
		tooHot := func(n *node) bool { return f.moveGain(what, from, n) == 0 }
		if !p.c.receivable(m) || !slices.Contains(m.in, to) ||
			writes && (slices.Contains(m.to, from) || slices.ContainsFunc(m.in, tooHot)) {
			return 0
		}
		return 1 / float64(len(m.in))
	})
	switch {
	case m.r == nil:
		return nil
	case writes:
		return p.c.shiftSteps(m, 0)
	}
	return p.c.shiftSteps(m, to.id)
}
