package placement

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

// A copyset is a set of nodes that may together hold a range's voters (Cidon et al., "Copysets",
// 2013). If every range is on a copyset and each node is in only a few, then a node has few peers,
// and few combinations of failures lose a range.
//
// The copysets are a preference, and no safety property depends on them. Checkers use them only to
// break ties, so a repair may leave a range on other nodes, as a stray. Schedulers move strays onto
// copysets, and rebalance by moving ranges from one copyset to another.
//
// The copysets are not stored. A new driver adopts the replica sets that most ranges have, which in
// a settled cluster are the previous driver's copysets, and adds sets for nodes that have too few.

const (
	// smallCluster is the largest number of nodes at which placement does not use copysets.
	smallCluster = 9
	// adoptionSample is how many of each node's ranges a new driver examines to find the copysets.
	// A set that it misses holds so few ranges that they are cheap to move.
	adoptionSample = 128
	// maxCopysetWork limits the nodes and ranges examined per Step to maintain the copysets.
	maxCopysetWork = 1 << 16
)

type copyset struct {
	nodes  []*node // sorted by ID; nil for the strays of a table
	ranges btree.Set[ids.RangeID]
}

func (s *copyset) has(n *node) bool { return slices.Contains(s.nodes, n) }

func (s *copyset) ids() []ids.NodeID {
	all := make([]ids.NodeID, len(s.nodes))
	for i, n := range s.nodes {
		all[i] = n.id
	}
	return all
}

// copysetTable holds the copysets of all rules that have the same constraints. Each satisfies those
// constraints, and has the best possible diversity.
type copysetTable struct {
	rule    *resolvedRule // one of the rules
	perNode int           // how many copysets a node should be in
	sets    []*copyset
	of      map[*node][]*copyset
	strays  copyset
	// rejected has each node's commonest replica set that was not adopted because of the limit.
	rejected map[*node][]*node

	at       uint64         // value of cluster.topology for the fields below
	stuck    map[*node]bool // nodes for which no further copyset was found
	complete bool           // no copyset remains to be added or removed
}

// constraintsOf identifies what a rule requires of a replica set.
func constraintsOf(r *rules.Rule) string {
	return fmt.Sprintf("%d %q %q %q %q", r.Replicas, r.Require, r.Forbid, r.Spread, r.Isolate)
}

// updateCopysets adapts the copysets to the current rules and nodes, a batch at a time.
func (c *cluster) updateCopysets() {
	if c.copysetsAt == c.topology {
		return
	}
	c.assignCopysetTables()
	work, complete := maxCopysetWork, true
	for _, t := range c.copysets {
		work = t.update(c, work)
		complete = complete && t.complete
	}
	if complete {
		c.copysetsAt, c.sched.shiftedAt = c.topology, c.now
		c.unbalanced = c.unbalanced || len(c.copysets) > 0
	}
}

// assignCopysetTables gives each rule its table, or none if the cluster does not use copysets.
func (c *cluster) assignCopysetTables() {
	old, tables := map[string]*copysetTable{}, map[string]*copysetTable{}
	for _, t := range c.copysets {
		old[constraintsOf(t.rule.Rule)] = t
	}
	c.copysets = nil
	var fresh []*copysetTable
	for _, r := range c.ruleSet.Rules() {
		u, key := c.current(c.resolved[r]), constraintsOf(r)
		if c.maxPeers > 0 && c.registered > smallCluster && tables[key] == nil {
			t := old[key]
			if t == nil {
				t = &copysetTable{
					perNode: max(1, c.maxPeers/max(1, r.Replicas-1)), of: map[*node][]*copyset{},
					rejected: map[*node][]*node{},
				}
				fresh = append(fresh, t)
			}
			t.rule, tables[key], c.copysets = u, t, append(c.copysets, t)
		}
		u.copysets = tables[key]
	}
	if len(fresh) > 0 {
		c.adoptCopysets(fresh)
		c.sweepAll()
	}
}

// adoptCopysets fills new tables with the commonest replica sets of their ranges.
func (c *cluster) adoptCopysets(tables []*copysetTable) {
	type found struct {
		table  *copysetTable
		voters [maxVoters / 2]ids.NodeID
	}
	counts := map[found]int{}
	for _, n := range c.nodes { // order-free: counts
		sample := min(n.holds.Len(), adoptionSample)
		for i := range sample {
			id, _ := n.holds.GetAt(i * n.holds.Len() / sample)
			r := c.dir.byID[id]
			f := found{table: c.ruleFor(r.desc.GetStart()).copysets}
			if voters := r.votersOf(); len(voters) == f.table.rule.Replicas &&
				slices.Contains(tables, f.table) {
				slices.Sort(voters)
				copy(f.voters[:], voters)
				counts[f]++
			}
		}
	}
	for _, f := range slices.SortedFunc(maps.Keys(counts), func(a, b found) int {
		if counts[a] != counts[b] {
			return counts[b] - counts[a]
		}
		return slices.Compare(a.voters[:], b.voters[:])
	}) {
		t, nodes := f.table, make([]*node, f.table.rule.Replicas)
		for i := range nodes {
			nodes[i] = c.nodes[f.voters[i]]
		}
		switch {
		case !t.suits(nodes):
		case !slices.ContainsFunc(nodes, t.saturated):
			t.add(nodes)
		default:
			for _, n := range nodes {
				if t.rejected[n] == nil {
					t.rejected[n] = nodes
				}
			}
		}
	}
}

func (t *copysetTable) saturated(n *node) bool { return len(t.of[n]) >= t.perNode }

// admits reports whether a node may be in a copyset. A node that is draining or briefly down stays
// in its sets, because it is expected back.
func (t *copysetTable) admits(n *node) bool {
	return n.desc != nil && n.phase > phaseDead && n.membership < memberDecommissioning &&
		t.rule.Allows(n.labels)
}

// suits reports whether no checker would move a range away from these nodes.
func (t *copysetTable) suits(nodes []*node) bool {
	var room [maxVoters]rules.Labels
	labels := room[:0]
	for _, n := range nodes {
		if !t.admits(n) || t.rule.Bars(labels, n.labels) {
			return false
		}
		labels = append(labels, n.labels)
	}
	return t.rule.Collisions(labels) <= t.rule.ideal
}

// find returns the copyset of exactly these nodes, or nil.
func (t *copysetTable) find(nodes []*node) *copyset {
	if len(nodes) != t.rule.Replicas {
		return nil
	}
	for _, s := range t.of[nodes[0]] {
		if !slices.ContainsFunc(nodes, func(n *node) bool { return !s.has(n) }) {
			return s
		}
	}
	return nil
}

// shared counts the nodes that are already in a copyset with n.
func (t *copysetTable) shared(n *node, nodes []*node) (count int) {
	for _, o := range nodes {
		count += boolToInt(slices.ContainsFunc(t.of[o], func(s *copyset) bool { return s.has(n) }))
	}
	return count
}

func (t *copysetTable) add(nodes []*node) {
	slices.SortFunc(nodes, func(a, b *node) int { return cmp.Compare(a.id, b.id) })
	s := &copyset{nodes: nodes}
	t.sets = append(t.sets, s)
	for _, n := range nodes {
		t.of[n] = append(t.of[n], s)
	}
}

// remove makes the ranges of a copyset strays.
func (t *copysetTable) remove(c *cluster, s *copyset) {
	same := func(o *copyset) bool { return o == s }
	t.sets = slices.DeleteFunc(t.sets, same)
	for _, n := range s.nodes {
		t.of[n] = slices.DeleteFunc(t.of[n], same)
	}
	for _, id := range s.ranges.Keys() {
		c.setCopyset(c.dir.byID[id], &t.strays)
	}
}

// update removes the copysets that no longer suit, and then adds some for the nodes that have the
// fewest. It returns what remains of the work budget.
func (t *copysetTable) update(c *cluster, work int) int {
	if t.at != c.topology {
		t.at, t.stuck, t.complete = c.topology, map[*node]bool{}, false
	}
	if t.complete {
		return work
	}
	for _, s := range slices.Clone(t.sets) {
		if work <= 0 {
			return work
		} else if !t.suits(s.nodes) {
			work -= s.ranges.Len()
			t.remove(c, s)
		}
	}
	var members []*node
	for _, id := range c.order {
		if n := c.nodes[id]; t.admits(n) && n.membership == memberActive {
			members = append(members, n)
		}
	}
	for ; work > 0 && !t.complete; work -= len(members) * t.rule.Replicas {
		var next *node
		for _, n := range members {
			if !t.saturated(n) && !t.stuck[n] && (next == nil || len(t.of[n]) < len(t.of[next])) {
				next = n
			}
		}
		if t.complete = next == nil; !t.complete {
			t.stuck[next] = !t.form(next, members, false) && !t.takeOver(c, next) &&
				!t.exceed(next, members)
		}
	}
	return work
}

// exceed adds a copyset beyond the limit for a node that has none, as when all sets must include
// the only node of a zone. Every node must be able to hold data.
func (t *copysetTable) exceed(n *node, members []*node) bool {
	if len(t.of[n]) > 0 {
		return false
	}
	if nodes := t.rejected[n]; nodes != nil && t.suits(nodes) {
		t.add(nodes)
		return true
	}
	return t.form(n, members, true)
}

// form adds a copyset for n, if it finds partners that are not saturated, or any if exceed is set.
// It prefers new and pseudo-random partners, so that data can spread between all nodes in few
// moves.
func (t *copysetTable) form(n *node, members []*node, exceed bool) bool {
	nodes := append(make([]*node, 0, t.rule.Replicas), n)
	labels := []rules.Labels{n.labels}
	for len(nodes) < t.rule.Replicas {
		var best *node
		var lowest [5]int
		for _, o := range members {
			if t.saturated(o) && !exceed || slices.Contains(nodes, o) ||
				t.rule.Bars(labels, o.labels) {
				continue
			}
			cost := [...]int{
				t.rule.Adds(labels, o.labels), boolToInt(t.saturated(o)), t.shared(o, nodes),
				len(t.of[o]), scramble(o.id, len(t.sets)),
			}
			if (best == nil || slices.Compare(cost[:], lowest[:]) < 0) &&
				t.find(append(nodes, o)) == nil {
				best, lowest = o, cost
			}
		}
		if best == nil {
			return false
		}
		nodes, labels = append(nodes, best), append(labels, best.labels)
	}
	if !t.suits(nodes) || t.find(nodes) != nil {
		return false
	}
	t.add(nodes)
	return true
}

// scramble returns a pseudo-random number that depends only on its arguments.
func scramble(id ids.NodeID, salt int) int {
	x := (uint64(id)<<32 + uint64(salt)) * 0x9e3779b97f4a7c15
	return int((x ^ x>>32) * 0xbf58476d1ce4e5b9 >> 33)
}

// takeOver gives n the place of a node that is in at least two more copysets. That is how a new
// node joins a saturated cluster. The set's ranges then need only one move, to n.
func (t *copysetTable) takeOver(c *cluster, n *node) bool {
	var best *copyset
	var then []*node
	var lowest [3]int
	for i, s := range t.sets {
		for at, donor := range s.nodes {
			if len(t.of[donor]) < len(t.of[n])+2 || s.has(n) {
				continue
			}
			cost := [...]int{-len(t.of[donor]), t.shared(n, s.nodes), scramble(n.id, i)}
			if best != nil && slices.Compare(cost[:], lowest[:]) >= 0 {
				continue
			}
			nodes := slices.Clone(s.nodes)
			if nodes[at] = n; t.suits(nodes) && t.find(nodes) == nil {
				best, then, lowest = s, nodes, cost
			}
		}
	}
	if best != nil {
		t.remove(c, best)
		t.add(then)
	}
	return best != nil
}

// voterNodes returns the nodes of r's voters; in a joint configuration, the incoming ones.
func (c *cluster) voterNodes(r *rangeState) []*node {
	nodes := make([]*node, 0, len(r.desc.GetReplicas()))
	for _, p := range r.desc.GetReplicas() {
		if _, after := votes(p.GetRole()); after {
			nodes = append(nodes, c.nodes[ids.NodeID(p.GetNodeId())])
		}
	}
	return nodes
}

// partnersOf counts how often each node is in a copyset of r's rule with one of the given nodes.
func (c *cluster) partnersOf(r *rangeState, some []ids.NodeID) map[*node]int {
	t := r.rule.copysets
	if t == nil {
		return nil
	}
	counts := map[*node]int{}
	for _, id := range some {
		for _, s := range t.of[c.nodes[id]] {
			for _, n := range s.nodes {
				counts[n]++
			}
		}
	}
	return counts
}

// trackCopyset records which copyset r is on, or that it is a stray.
func (c *cluster) trackCopyset(r *rangeState) {
	var s *copyset
	if t := r.rule.copysets; t != nil {
		s = cmp.Or(t.find(c.voterNodes(r)), &t.strays)
	}
	c.setCopyset(r, s)
}

func (c *cluster) setCopyset(r *rangeState, s *copyset) {
	if r.copyset == s {
		return
	}
	if r.copyset != nil {
		r.copyset.ranges.Delete(r.id())
	}
	if r.copyset = s; s != nil {
		s.ranges.Insert(r.id())
		c.unbalanced = true
	}
}
