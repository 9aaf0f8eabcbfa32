package placement

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

// Two nodes are peers if they share a range. If each node has few peers, it exchanges few
// heartbeats, and few combinations of failures cost a range its quorum (the scatter width of Cidon
// et al., "Copysets", 2013). No safety property depends on that.
//
// A node's preferred peers are the MaxPeers with which it shares the most data. Its excess is the
// data that it shares with the others. Both follow from where the replicas are, so
// every driver computes the same, and a cluster at rest stays at rest under the next one.

// smallCluster is the largest number of nodes at which peers are never limited.
const smallCluster = 9

// peerGraph sums the shared data of all rules that have the same constraints.
type peerGraph struct {
	c     *cluster
	rule  *resolvedRule // one of the rules
	lists map[*node]*peerList
}

// peerList holds the peers of one node.
type peerList struct {
	shared map[*node]int // see rangeState.units
	// The peers that are expected to stay, by descending shared data, and the first of them.
	ranked, preferred []*node
	rankedAt          uint64 // cluster.topology, or 0 after a change of the counts

	search failedSearch // for a way to lower the excess
}

// constraintsOf identifies what a rule requires of a replica set.
func constraintsOf(r *rules.Rule) string {
	return fmt.Sprintf("%d %q %q %q %q %q",
		r.Replicas, r.Require, r.Allow, r.Forbid, r.Spread, r.Isolate)
}

// assignPeerGraphs gives each new rule its graph. The sweep then moves the ranges to it.
func (c *cluster) assignPeerGraphs() {
	graphs := map[string]*peerGraph{}
	for _, g := range c.peerGraphs {
		graphs[constraintsOf(g.rule.Rule)] = g
	}
	c.peerGraphs = nil
	if c.maxPeers <= 0 {
		return
	}
	for _, r := range c.ruleSet.Rules() {
		u, key := c.resolved[r], constraintsOf(r)
		if graphs[key] == nil {
			graphs[key] = &peerGraph{c: c, lists: map[*node]*peerList{}}
		}
		u.peers = graphs[key]
		if !slices.Contains(c.peerGraphs, u.peers) {
			u.peers.rule, c.peerGraphs = u, append(c.peerGraphs, u.peers)
		}
	}
}

// limitsPeers reports whether the cluster is so large that a node could have too many peers.
func (c *cluster) limitsPeers() bool {
	return c.maxPeers > 0 && c.registered > max(smallCluster, c.maxPeers+1)
}

// stays reports whether n is expected to keep its replicas. One that is draining or briefly down
// is.
func (n *node) stays() bool { return n.phase > phaseDead && n.membership < memberDecommissioning }

func (g *peerGraph) list(n *node) *peerList {
	l := g.lists[n]
	if l == nil {
		l = &peerList{shared: map[*node]int{}}
		g.lists[n] = l
	}
	return l
}

// of returns n's peers, ranked.
func (g *peerGraph) of(n *node) *peerList {
	l := g.list(n)
	if l.rankedAt == g.c.topology {
		return l
	}
	type peer struct {
		*node
		shared int
	}
	peers := make([]peer, 0, len(l.shared))
	for o, shared := range l.shared { // order-free: sorted below
		if o.stays() {
			peers = append(peers, peer{o, shared})
		}
	}
	slices.SortFunc(peers, func(a, b peer) int {
		// Both ends of a pair break ties alike, so that they tend to prefer each other.
		return cmp.Or(b.shared-a.shared, cmp.Compare(a.id^n.id, b.id^n.id))
	})
	l.ranked = l.ranked[:0]
	for _, p := range peers {
		l.ranked = append(l.ranked, p.node)
	}
	l.preferred, l.rankedAt = l.ranked[:min(len(peers), g.c.maxPeers)], g.c.topology
	return l
}

// units returns r's weight in empty replicas, rounded to a power of two so that it rarely changes.
func (r *rangeState) units() int {
	return 1 << bits.Len(uint(max(0, r.load.bytes)/(2*emptyReplicaBytes)))
}

// add changes the data that these nodes share.
func (g *peerGraph) add(nodes []*node, units int) {
	for _, n := range nodes {
		l := g.list(n)
		l.rankedAt = 0
		for _, o := range nodes {
			if o == n {
				continue
			} else if shared := l.shared[o] + units; shared > 0 {
				l.shared[o] = shared
			} else {
				delete(l.shared, o)
			}
		}
	}
}

// isExcess reports whether o is a peer, but not a preferred one.
func (l *peerList) isExcess(o *node) bool {
	return len(l.ranked) > len(l.preferred) && l.shared[o] > 0 && o.stays() &&
		!slices.Contains(l.preferred, o)
}

// hasRoom reports whether n may have another peer.
func (g *peerGraph) hasRoom(n *node) bool { return len(g.of(n).ranked) < g.c.maxPeers }

// accepts reports whether n can share another range with o, without adding to its excess.
func (g *peerGraph) accepts(n, o *node) bool {
	return g.hasRoom(n) || slices.Contains(g.of(n).preferred, o)
}

// strays reports whether a range on these nodes is part of any node's excess.
func (g *peerGraph) strays(nodes []*node) bool {
	return slices.ContainsFunc(nodes, func(n *node) bool {
		return slices.ContainsFunc(nodes, g.of(n).isExcess)
	})
}

// peerCost is the effect of a move on a peer graph.
type peerCost struct {
	excess int // an upper bound on the change of all nodes' excess, as a multiple of the range
	added  int // new peers, summed over the nodes
}

// cost returns the effect of moving a range from one set of nodes to another.
func (g *peerGraph) cost(before, after []*node) (cost peerCost) {
	for _, n := range after {
		l, isNew := g.of(n), !slices.Contains(before, n)
		room := g.c.maxPeers - len(l.preferred)
		for _, o := range after {
			switch {
			case o == n || !isNew && slices.Contains(before, o) || !n.stays() || !o.stays():
			case l.shared[o] == 0:
				cost.added++
				cost.excess += boolToInt(room <= 0)
				room--
			case l.isExcess(o):
				cost.excess++
			}
		}
	}
	for _, n := range before {
		l, leaves := g.of(n), !slices.Contains(after, n)
		for _, o := range before {
			if (leaves || !slices.Contains(after, o)) && n.stays() && l.isExcess(o) {
				cost.excess--
			}
		}
	}
	return cost
}

// replacementCost returns the effect of moving r's voter between two nodes. from may be nil.
func (c *cluster) replacementCost(r *rangeState, from, to *node) peerCost {
	if !c.limitsPeers() {
		return peerCost{}
	}
	var room [maxVoters]*node
	after := append(room[:0], to)
	for _, n := range r.home {
		if n != from && n != to {
			after = append(after, n)
		}
	}
	return r.rule.peers.cost(r.home, after)
}

// trackPeers counts r on the voters that it will have after op, which may be nil. Later plans then
// see the peers that earlier ones add.
func (c *cluster) trackPeers(r *rangeState, op *operator) {
	g := r.rule.peers
	if g == nil {
		return
	}
	voters := r.votersOf()
	if op != nil {
		voters, _ = op.finalVoters(c, r, voters)
	}
	slices.Sort(voters)
	same := func(n *node, id ids.NodeID) bool { return n.id == id }
	if g == r.countedIn && r.counted == r.units() && slices.EqualFunc(r.home, voters, same) {
		return
	}
	r.countedIn.add(r.home, -r.counted)
	r.countedIn, r.counted, r.home = g, r.units(), slices.Clip(r.set.nodes)
	if !slices.EqualFunc(r.home, voters, same) {
		r.home = make([]*node, len(voters))
		for i, id := range voters {
			r.home[i] = c.node(id)
		}
	}
	g.add(r.home, r.counted)
	c.layout++
	c.unbalanced = c.unbalanced || c.limitsPeers()
}
