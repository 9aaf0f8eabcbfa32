package placement

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// This file has the schedulers' moves in a cluster with copysets; see copyset.go.

const (
	// maxStrayScan limits the strays of one table that a pass examines.
	maxStrayScan = 512
	// A range that leaves a copyset is the first that can of copysetCandidates, and goes to one of
	// the copysetTargets emptiest sets that can receive it. Preferring heavy ranges would leave new
	// nodes with too few to lead their share.
	copysetCandidates = 8
	copysetTargets    = 8
	// Balance comes before the peer limit if the copysets cannot provide both, as with very unequal
	// disks or zones. A stray does not move to a node that is too full already. If a node is more
	// than fallbackTolerance times the slack from the mean, single replicas move, and so create
	// strays. Until the nodes change, those return only by a shift that improves the balance, so
	// balancing still terminates.
	fallbackTolerance = 2
	// fallbackAfter is how long no range must have moved to a copyset before that.
	fallbackAfter = time.Minute
)

// shift is the move of a range to a copyset.
type shift struct {
	r       *rangeState
	to      *copyset
	out, in []*node // the nodes that lose a replica, and as many that gain one
}

func (c *cluster) shiftOf(r *rangeState, to *copyset) shift {
	voters := c.voterNodes(r)
	in := slices.DeleteFunc(slices.Clone(to.nodes),
		func(n *node) bool { return slices.Contains(voters, n) })
	return shift{r: r, to: to, in: in, out: slices.DeleteFunc(voters, to.has)}
}

// usable reports whether ranges may move to s. Any of its nodes may have to take over leadership.
func (c *cluster) usable(s *copyset) bool {
	return !slices.ContainsFunc(s.nodes, func(n *node) bool {
		return !n.mayHold() || !n.mayLead() || c.now < n.sched.shunUntil || c.distrusts(n)
	})
}

// permits is mayReplace for a shift.
func (c *cluster) permits(m shift) bool {
	r, rank := m.r, len(m.r.rule.Leaders)
	for _, n := range m.to.nodes {
		rank = min(rank, r.rank(n))
	}
	return len(m.in) > 0 && len(m.in) == len(m.out) && c.usable(m.to) &&
		!slices.ContainsFunc(m.out, func(n *node) bool {
			return r.rank(n) < rank || r.id() == systemRange && n.id == r.leader
		}) && c.collisionsOn(r, m.to.ids()) <= c.collisions(r) // it may be on a draining node
}

// receivable reports whether all new nodes of a shift have room for a snapshot now.
func (c *cluster) receivable(m shift) bool {
	return !slices.ContainsFunc(m.in,
		func(n *node) bool { return !c.mayReceiveForBalance(n, m.r.load.bytes) })
}

// shiftSteps returns the steps of a shift, after which lead leads the range unless it is 0.
func (c *cluster) shiftSteps(m shift, lead ids.NodeID) []step {
	target := m.to.ids()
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
	p.c.sched.shiftedAt = p.c.now
	p.move(newOperator(m.r, k, fmt.Sprintf("%s: moving to %s", why, names(m.to.ids())),
		p.c.shiftSteps(m, 0)...))
}

// copysetBalancer is one run of a scheduler over one table.
type copysetBalancer struct {
	*byteBalancer
	table    *copysetTable
	capacity map[*node]float64 // of the nodes that take part in byte balancing
	sets     []filledSet       // emptiest first
}

type filledSet struct {
	*copyset
	fill float64 // summed over its nodes, at the start of the run
}

func (l *byteBalancer) over(t *copysetTable) *copysetBalancer {
	b := &copysetBalancer{byteBalancer: l, table: t}
	b.capacity = make(map[*node]float64, len(l.nodes))
	for _, h := range l.nodes {
		b.capacity[h.n] = h.capacity
	}
	for _, s := range t.sets {
		b.sets = append(b.sets, filledSet{s, b.fill(s.nodes, 0)})
	}
	slices.SortFunc(b.sets, func(x, y filledSet) int { return cmp.Compare(x.fill, y.fill) })
	return b
}

// fill returns the summed fill of nodes, if each held some more weight.
func (b *copysetBalancer) fill(nodes []*node, more float64) (sum float64) {
	for _, n := range nodes {
		sum += (n.weight() + more) / cmp.Or(b.capacity[n], 1)
	}
	return sum
}

// emptiest returns the emptiest copysets that can receive a range now. It drops the others from
// sets, because a node that is busy stays so for the rest of the pass.
func (b *copysetBalancer) emptiest(sets *[]filledSet) []filledSet {
	busy := func(n *node) bool { return !b.c.mayReceiveForBalance(n, 0) }
	all, kept, i := *sets, 0, 0
	for ; i < len(all) && kept < copysetTargets; i++ {
		switch {
		case !b.c.usable(all[i].copyset):
		case slices.ContainsFunc(all[i].nodes, busy):
			b.temporary = true
		default:
			all[kept] = all[i]
			kept++
		}
	}
	copy(all[i-kept:], all[:kept])
	*sets = all[i-kept:]
	return (*sets)[:kept]
}

// placeStrays moves ranges onto copysets.
func placeStrays(p *pass) verdict {
	before, waiting := len(p.ops), false
	for _, t := range p.c.copysets {
		if t.strays.ranges.Len() == 0 || len(t.sets) == 0 || !t.complete {
			continue
		}
		waiting = true
		var some []*rangeState // tracking a range changes the set
		p.examine(&t.strays.ranges, maxStrayScan, func(r *rangeState) (enough bool) {
			some = append(some, r)
			return false
		})
		b := newByteBalancer(p).over(t)
		for _, r := range some {
			if p.full(p.left.moves) {
				return acted
			}
			if p.c.trackCopyset(r); r.copyset != &t.strays || !p.canRebalance(r) {
				continue
			}
			if m := b.homeOf(r); m.r != nil && p.c.receivable(m) {
				p.shift(m, kindCopyset, "the replicas are not on a copyset")
			}
		}
	}
	return p.ended(len(p.ops) > before, waiting)
}

// homeOf chooses a stray's copyset: one that leaves no node overfull, and then needs the fewest
// moves. That set may be busy, but waiting for it is cheaper than moving more.
func (b *copysetBalancer) homeOf(r *rangeState) (best shift) {
	var lowest [4]float64
	try := func(s *copyset) {
		m := b.c.shiftOf(r, s)
		if !b.c.permits(m) || b.unbalances(m) || r.strayedAt == b.c.topology && !b.evens(m) {
			return
		}
		overfills := slices.ContainsFunc(s.nodes, func(n *node) bool {
			more := r.weight() * float64(boolToInt(slices.Contains(m.in, n)))
			return b.fill([]*node{n}, more) > b.meanFill+b.slack
		})
		cost := [...]float64{
			float64(boolToInt(overfills)), float64(len(m.in)),
			float64(boolToInt(!b.c.receivable(m))), b.fill(m.in, 0) - b.fill(m.out, 0),
		}
		if best.r == nil || slices.Compare(cost[:], lowest[:]) < 0 {
			best, lowest = m, cost
		}
	}
	for _, n := range b.c.voterNodes(r) {
		for _, s := range b.table.of[n] {
			try(s)
		}
	}
	if best.r == nil || lowest[0] > 0 {
		for _, s := range b.emptiest(&b.sets) {
			try(s.copyset)
		}
	}
	return best
}

// evens reports whether a shift lowers the sum of the squared fills. The margin keeps rounding from
// allowing both a shift and its reverse.
func (b *copysetBalancer) evens(m shift) bool {
	half := m.r.weight() / 2
	return b.fill(m.out, -half) > b.fill(m.in, half)+1
}

// unbalances reports whether a shift would add to a node that is fuller than both the mean and the
// sources, by more than the slack, or the reverse. Rules may keep all of them far from the mean.
func (b *copysetBalancer) unbalances(m shift) bool {
	fill := func(n *node) float64 { return b.fill([]*node{n}, 0) }
	low, high := b.meanFill, b.meanFill
	for i := range m.in {
		low, high = min(low, fill(m.in[i])), max(high, fill(m.out[i]))
	}
	return slices.ContainsFunc(m.in, func(n *node) bool { return fill(n) > high+b.slack }) ||
		slices.ContainsFunc(m.out, func(n *node) bool { return fill(n) < low-b.slack })
}

// balanceCopysets is balanceBytes with copysets. While any node is outside the band, it moves
// ranges from the fullest sets to the emptiest, even sets whose nodes are all inside: a node can
// gain data only together with its partners, which must then shed some through their other sets.
//
// Every move lowers the sum of the squared fills by a margin, so balancing terminates. Moves across
// at least half of the widest gap come first, since they often make the smaller ones unnecessary.
func (l *byteBalancer) balanceCopysets() verdict {
	slices.SortFunc(l.nodes, func(a, b diskNode) int { return cmp.Compare(b.fill(), a.fill()) })
	if !l.uneven() {
		return balanced
	}
	before := len(l.ops)
	for _, t := range l.c.copysets {
		if !t.complete || len(t.sets) < 2 {
			continue
		}
		b := l.over(t)
		sources := slices.DeleteFunc(slices.Clone(b.sets),
			func(s filledSet) bool { return s.ranges.Len() == 0 })
		b.sets = slices.DeleteFunc(b.sets, func(s filledSet) bool { return !l.c.usable(s.copyset) })
		if len(sources) == 0 || len(b.sets) == 0 {
			continue
		}
		widest := sources[len(sources)-1].fill - b.sets[0].fill
		// A node can be outside the band while its sets are not, if its partners err the other way.
		finest := l.slack / float64(t.rule.Replicas)
		for _, gap := range [...]float64{max(widest/2, l.slack), l.slack, finest} {
			if b.level(sources, gap); len(l.ops) > before || l.temporary {
				break
			}
		}
	}
	settled := l.c.copysetsAt == l.c.topology && !l.c.sweep.running && l.c.ops.Len() == 0 &&
		l.c.now-l.c.sched.shiftedAt >= fallbackAfter
	if settled && len(l.ops) == 0 && !l.temporary {
		l.slack *= fallbackTolerance
		v := l.balanceReplicas()
		for _, op := range l.ops {
			l.c.dir.byID[op.rng].strayedAt = l.c.topology
		}
		return max(v, blocked)
	}
	return l.ended(len(l.ops) > before || l.temporary, true)
}

// level plans at most one move from each source to a set that is emptier by more than gap.
func (b *copysetBalancer) level(sources []filledSet, gap float64) {
	sends := func(n *node) bool { return b.c.maySendForBalance(n) }
	for _, from := range slices.Backward(sources) {
		targets := b.emptiest(&b.sets)
		if b.full(b.left.moves) || b.scanned > maxScan {
			b.temporary = true
			return
		} else if len(targets) == 0 || from.fill-targets[0].fill <= gap {
			return
		} else if !slices.ContainsFunc(from.nodes, sends) {
			b.temporary = true
			continue
		}
		var best shift
		b.examine(&from.ranges, copysetCandidates, func(r *rangeState) (enough bool) {
			if !b.canRebalance(r) {
				b.temporary = b.temporary || b.c.condition(r).need == needNothing
			} else {
				best = b.levelling(r, targets, gap)
			}
			return best.r != nil
		})
		if best.r != nil {
			out, in := best.out[0], best.in[0]
			b.shift(best, kindBytes, b.reason(replicaMove{
				from: diskNode{out, cmp.Or(b.capacity[out], 1)}, to: diskNode{in, b.capacity[in]},
			}))
		}
	}
}

// levelling returns the first shift of r that improves the balance, if any.
func (b *copysetBalancer) levelling(r *rangeState, targets []filledSet, gap float64) shift {
	overloaded := func(n *node) bool {
		return r.load.applied >= warmApplied &&
			n.projectedLoad().applied+r.load.applied > b.maxWriteRate
	}
	for _, to := range targets {
		m := b.c.shiftOf(r, to.copyset)
		if b.fill(m.out, 0)-b.fill(m.in, 0) > gap && b.evens(m) &&
			b.c.permits(m) && b.c.receivable(m) && !slices.ContainsFunc(m.in, overloaded) {
			return m
		}
	}
	return shift{}
}

// bestShift returns the possible shift of r to one of n's copysets with the highest positive gain.
func (c *cluster) bestShift(r *rangeState, n *node, gain func(shift) float64) (best shift) {
	highest := 0.0
	for _, s := range r.rule.copysets.of[n] {
		if m := c.shiftOf(r, s); c.permits(m) {
			if g := gain(m); g > highest {
				best, highest = m, g
			}
		}
	}
	return best
}

// coolingSteps returns the steps that take r's load off a hot node, and to a copyset of the node
// to. The load of writes falls on all new replicas, so each of them must be cool enough.
func (p *pass) coolingSteps(f *loadGroup, r *rangeState, from, to *node) []step {
	what, writes := f.of.of(r.load), f.of == ofWrites
	m := p.c.bestShift(r, to, func(m shift) float64 {
		tooHot := func(n *node) bool { return f.moveGain(what, from, n) == 0 }
		if !p.c.receivable(m) || !slices.Contains(m.in, to) ||
			writes && (m.to.has(from) || slices.ContainsFunc(m.in, tooHot)) {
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
