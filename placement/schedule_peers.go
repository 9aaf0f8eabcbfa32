package placement

import (
	"cmp"
	"math"
	"slices"
	"time"
)

// This file balances bytes in a cluster that limits peers, and removes excess peers; see peers.go.
//
// The two goals can conflict, as with very unequal disks or zones. Excess therefore has a price,
// and every move lowers the sum of that price and of the squared fills (worth). So balancing
// terminates, without any memory of earlier moves.

const (
	// excessWorth is the difference in fill, in slacks, that justifies excess at one node. It
	// exceeds the width of the band, so that excess can go first, and balancing follows.
	excessWorth = 4
	// These only rank the moves that are worth making; see peerCost.price.
	excessPrice, addedPrice = 1.5, 0.5
	// A search for a move samples this many ranges, and tries extremeNodes nodes besides the peers.
	sampledRanges, extremeNodes = 256, 8
	// If that finds nothing, it tries again with thoroughFactor times as many ranges.
	thoroughFactor = 16
	// stride is a prime, so that every node or range comes first in some pass.
	stride = 7919
	// maxPeerWork limits the moves that one scheduler compares per pass, to about 20 ms.
	maxPeerWork = 1 << 15
)

// price returns the difference in fill, in slacks, at which a move ranks like one without a cost.
func (c peerCost) price() float64 {
	return excessPrice*float64(c.excess) + addedPrice*float64(c.added)
}

// gap returns by how much a move of r lowers the squared fills, per unit of weight.
func (l *byteBalancer) gap(r *rangeState, from, to *node) float64 {
	half := r.weight() / 2
	return (from.weight()-half)/l.disk(from).capacity - (to.weight()+half)/l.disk(to).capacity
}

func (l *byteBalancer) gapOf(m shift) (gap float64) {
	for i := range m.in {
		gap += l.gap(m.r, m.out[i], m.in[i])
	}
	return gap
}

func (l *byteBalancer) disk(n *node) diskNode { return diskNode{n, cmp.Or(n.sched.capacity, 1)} }

// worth reports whether a move is an improvement. The margin keeps rounding from allowing both a
// move and its reverse.
func (l *byteBalancer) worth(r *rangeState, gap float64, cost peerCost) bool {
	excess := float64(cost.excess*r.counted) * emptyReplicaBytes
	return gap > excessWorth*l.slack*excess/r.weight()+1
}

// sample visits up to count ranges of a node. They are evenly spaced, because ranges with adjacent
// IDs often have the same nodes, and differ between passes.
func (l *byteBalancer) sample(n *node, count int, visit func(*rangeState)) {
	size := n.holds.Len()
	count = min(count, size)
	for i := range count {
		id, _ := n.holds.GetAt((l.round()*stride + len(l.ops) + i*size/count) % size)
		if r := l.c.dir.byID[id]; !l.planned[id] && !l.c.busy(id) {
			visit(r)
		}
	}
}

func (p *pass) round() int { return int(p.c.offset / maxScan) }

// moveSearch finds the best move to or from one node.
type moveSearch struct {
	*byteBalancer
	best replicaMove
	// The scores of best, and of the best move including those that cannot start now.
	score, highest float64
}

func (s *moveSearch) try(r *rangeState, from, to diskNode) {
	if s.work++; !s.helps(from, to) || !to.n.mayHold() || from.n.sheds() ||
		slices.Contains(r.home, to.n) {
		return
	}
	obstacle := s.obstacle(r, from, to)
	if obstacle != noObstacle && obstacle != targetBusy || !s.c.mayReplace(r, from.n, to.n) {
		return
	}
	gap, cost := s.gap(r, from.n, to.n), s.c.replacementCost(r, from.n, to.n)
	score := gap - s.slack*cost.price()
	if score <= s.score || !s.worth(r, gap, cost) {
		return
	}
	if obstacle == noObstacle && s.canRebalance(r) {
		if steps := s.c.moveSteps(r, from.n.id, to.n.id); steps != nil {
			s.best, s.score = replicaMove{r, from, to, steps}, score
		}
	} else if s.awaitsSlot(r, to.n) {
		s.temporary = true
		s.highest = max(s.highest, score)
	}
}

// awaitsSlot reports whether only other snapshots keep r from moving to a node.
func (p *pass) awaitsSlot(r *rangeState, to *node) bool {
	return p.free(r) && (!p.c.maySendForBalance(p.c.nodes[r.leader]) ||
		!to.roomFor(r.load.bytes, receiveLimit))
}

// fill tries the ranges of a node's peers, which add the fewest peers, and of the fullest nodes.
func (s *moveSearch) fill(to diskNode, ranges int) {
	var holders []*node
	for _, g := range s.c.peerGraphs {
		holders = append(holders, nodesWithout(g.of(to.n).preferred, holders)...)
	}
	for _, h := range s.nodes[:min(len(s.nodes), ranges/sampledRanges*extremeNodes)] {
		if !slices.Contains(holders, h.n) && s.helps(h, to) {
			holders = append(holders, h.n)
		}
	}
	for i := range ranges / sampledRanges { // rules may keep all of those from giving anything
		holders = append(holders, s.nodes[(s.round()+i)*stride%len(s.nodes)].n)
	}
	for _, n := range holders {
		s.sample(n, 1+ranges/len(holders), func(r *rangeState) {
			for _, from := range r.home {
				s.try(r, s.disk(from), to)
			}
		})
	}
}

// drain tries to move a node's ranges to the peers of their other voters, and to the emptiest
// nodes.
func (s *moveSearch) drain(from diskNode, ranges int) {
	s.sample(from.n, ranges/extremeNodes, func(r *rangeState) {
		if others := nodesWithout(r.home, []*node{from.n}); len(others) > 0 {
			for _, to := range r.rule.peers.of(others[0]).preferred {
				s.try(r, from, s.disk(to))
			}
		}
		for i, tried := len(s.nodes)-1, 0; i >= 0 && tried < extremeNodes; i-- {
			if to := s.nodes[i]; r.rule.Allows(to.n.labels) {
				s.try(r, from, to)
				tried++
			}
		}
	})
}

// failedSearch spares the driver from repeating a search that has found nothing.
type failedSearch struct {
	at      time.Duration // 0 if there was none
	layout  uint64
	repeats uint // with that layout
}

func (f *failedSearch) record(c *cluster) {
	const maxDoublings = 4
	f.repeats = min(f.repeats+1, maxDoublings)
	if f.layout != c.layout {
		f.repeats = 0
	}
	f.at, f.layout = c.now, c.layout
}

// inTurn orders nodes by their last failed search, so that those which rules keep from ever
// succeeding do not use up the work of each pass. The order of equal ones rotates.
func (l *byteBalancer) inTurn(nodes []diskNode, last func(*node) failedSearch) []diskNode {
	first := l.round() * stride % max(1, len(nodes))
	nodes = slices.Concat(nodes[first:], nodes[:first])
	slices.SortStableFunc(nodes, func(a, b diskNode) int {
		return cmp.Compare(last(a.n).at, last(b.n).at)
	})
	return nodes
}

func (f failedSearch) paused(c *cluster) bool {
	return f.at > 0 &&
		(c.now-f.at < retryAfter ||
			f.layout == c.layout && c.now-f.at < noCandidatesPause<<f.repeats)
}

// even plans a move for a node that is outside the band, and reports whether one can start now.
func (l *byteBalancer) even(h diskNode) bool {
	s := &moveSearch{byteBalancer: l, score: math.Inf(-1), highest: math.Inf(-1)}
	search := s.fill
	if h.fill() > l.meanFill {
		search = s.drain
	} else if !l.c.mayReceiveForBalance(h.n, 0) {
		l.temporary = true
		return false
	}
	for _, ranges := range [...]int{sampledRanges, thoroughFactor * sampledRanges} {
		if search(h, ranges); s.score < s.highest-addedPrice*l.slack {
			return false // waiting for a slot is cheaper than a move that must be corrected
		} else if s.best.r != nil {
			l.move(newOperator(s.best.r, kindBytes, l.reason(s.best), s.best.steps...))
			return true
		}
	}
	m, pair := l.evenByShift(h)
	if m.r == nil {
		h.n.sched.unevenSearch.record(l.c)
		return false
	} else if !l.c.receivable(m) {
		l.temporary = true
		return false
	}
	l.shift(m, kindBytes, l.reason(pair))
	return true
}

// evenByShift is the last resort of even: it moves several replicas of a range together. pair names
// the two nodes for whose sake it does.
func (l *byteBalancer) evenByShift(h diskNode) (best shift, pair replicaMove) {
	for i := 0; i < min(len(l.nodes), extremeNodes) && best.r == nil; i++ {
		pair.from, pair.to = l.nodes[i], h
		if h.fill() > l.meanFill {
			pair.from, pair.to = h, l.nodes[len(l.nodes)-1-i]
		}
		if !l.helps(pair.from, pair.to) {
			break
		}
		highest, seen := 0.0, [][]*node{}
		gain := func(m shift) float64 {
			if gap := l.gapOf(m); gap > l.slack && slices.Contains(m.out, pair.from.n) {
				return gap / float64(len(m.in))
			}
			return 0
		}
		l.sample(pair.from.n, sampledRanges, func(r *rangeState) {
			known := slices.ContainsFunc(seen,
				func(o []*node) bool { return slices.Equal(o, r.home) })
			if known || !l.suits(r, pair.from, pair.to) || !l.canRebalance(r) {
				return
			}
			m, work := l.c.bestShift(r, pair.to.n, gain)
			l.work += work
			if m.r != nil {
				seen = append(seen, r.home)
				if gain(m) > highest {
					best, highest, pair.r = m, gain(m), r
				}
			}
		})
	}
	return best, pair
}

// balanceWithinPeers is balanceReplicas in a cluster that limits peers.
func (l *byteBalancer) balanceWithinPeers() verdict {
	before := len(l.ops)
	l.sortNodes()
	outside := slices.DeleteFunc(slices.Clone(l.nodes),
		func(h diskNode) bool { return math.Abs(h.fill()-l.meanFill) <= l.slack })
	last := func(n *node) failedSearch { return n.sched.unevenSearch }
	for _, h := range l.inTurn(outside, last) {
		for math.Abs(h.fill()-l.meanFill) > l.slack && !h.n.sched.unevenSearch.paused(l.c) {
			if l.full(l.left.moves) || l.work > maxPeerWork {
				return acted
			}
			if !l.even(h) {
				break
			}
		}
	}
	return l.ended(len(l.ops) > before || l.temporary, len(outside) > 0)
}

// removeExcessPeers moves ranges that nodes share with peers that they do not prefer. It waits for
// repairs and balancing, whose moves often make its own needless.
func removeExcessPeers(p *pass) verdict {
	if !p.c.limitsPeers() {
		return balanced
	}
	l, before, excess := newByteBalancer(p), len(p.ops), false
	if l.incomplete || p.c.sweep.running {
		return blocked
	}
	l.sortNodes()
	for _, g := range p.c.peerGraphs {
		var roomy []*node
		for _, h := range slices.Backward(l.nodes) {
			if len(roomy) < 2*extremeNodes && g.rule.Allows(h.n.labels) &&
				len(g.list(h.n).shared) < p.c.maxPeers {
				roomy = append(roomy, h.n)
			}
		}
		last := func(n *node) failedSearch { return g.list(n).search }
		for _, h := range l.inTurn(l.nodes, last) {
			n := h.n
			if len(g.list(n).shared) <= p.c.maxPeers || len(g.of(n).ranked) <= p.c.maxPeers {
				continue
			}
			excess = true
			if l.full(l.left.moves) || l.work > maxPeerWork {
				return acted
			}
			if !g.list(n).search.paused(p.c) && !l.awaitsOtherMoves(g, n) {
				l.removeExcess(g, n, roomy)
			}
		}
	}
	return p.ended(len(p.ops) > before, excess)
}

// awaitsOtherMoves reports whether balancing or repair has just changed n or one of its peers.
func (l *byteBalancer) awaitsOtherMoves(g *peerGraph, n *node) bool {
	changed := func(o *node) bool {
		return o.sched.movedAt > 0 && l.c.now-o.sched.movedAt < retryAfter
	}
	return changed(n) || slices.ContainsFunc(g.of(n).ranked, changed)
}

func (l *byteBalancer) removeExcess(g *peerGraph, n *node, roomy []*node) {
	found, limit := 0, l.work+maxPeerWork
	l.sample(n, thoroughFactor*sampledRanges, func(r *rangeState) {
		if l.work++; found == extremeNodes || l.work > limit || r.countedIn != g ||
			l.full(l.left.moves) || !slices.ContainsFunc(r.home, g.of(n).isExcess) {
			return
		}
		if !l.canRebalance(r) {
			found += boolToInt(l.awaitsSlot(r, n))
		} else if m := l.homeOf(r, roomy); m.r != nil {
			if found++; l.c.receivable(m) {
				l.shift(m, kindCopyset, n.id.String()+" has too many peers")
			}
		}
	})
	if found == 0 {
		g.list(n).search.record(l.c)
	}
}

// homeOf chooses a shift that lowers the excess, if possible of one replica. Its nodes may be busy,
// but waiting for them is cheaper than moving more.
func (l *byteBalancer) homeOf(r *rangeState, roomy []*node) (best shift) {
	highest := math.Inf(-1)
	try := func(m shift) {
		gap, cost := l.gapOf(m), m.cost()
		score := gap - l.slack*(cost.price()+float64(len(m.in)))
		if r.id() == systemRange && slices.Contains(m.out, l.c.nodes[r.leader]) {
			score -= l.meanFill // the driver would move too
		}
		if cost.excess < 0 && score > highest && l.worth(r, gap, cost) {
			best, highest = m, score
		}
	}
	for i := range r.home {
		l.work += l.c.shifts(r, nodesWithout(r.home, r.home[i:i+1]), roomy, try)
	}
	if best.r == nil {
		for i := range r.home {
			l.work += l.c.shifts(r, r.home[i:i+1], roomy, try)
		}
	}
	return best
}
