package placement

import (
	"math"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

// resolvedRule is a rule evaluated against the current nodes.
type resolvedRule struct {
	*rules.Rule
	at    uint64 // value of cluster.topology when the fields below were computed
	fit   int    // number of replicas that can be placed on nodes that are not leaving, live or not
	ideal int    // best collision score achievable on the nodes that are not dead

	peers *peerGraph // nil without a peer limit
}

// goal returns how many live voters a range should have, given the rule and the available nodes.
func (u *resolvedRule) goal() int { return oddFloor(min(u.Replicas, u.fit)) }

// sweep reviews ranges incrementally, one batch per Step: first the ranges of changed nodes, then
// all ranges if the rules or their resolution changed.
//
// Node state (phase, membership, labels) is updated immediately, and per-range decisions use it.
// Only the counters and queues lag behind; they are correct as of each range's last review, and
// Status reports the lag.
//
// While node reviews are pending, only urgent ranges are repaired (see nextToCheck), because an
// unreviewed range may have a higher priority than any range that is not urgent. A range is queued
// by the time its node changed, not by the time of its review, so the final order is the same as
// with an immediate review. A flapping node delays other repairs only if it has more ranges than
// can be reviewed between two of its changes.
type sweep struct {
	running bool
	again   bool   // run another sweep, because something changed during this one
	from    string // key at which the scan resumes

	nodes []changedNode // reviewed first, in order of change
	next  ids.RangeID   // range ID at which the review of nodes[0] resumes
}

// changedNode is a node whose ranges need a review.
type changedNode struct {
	node *node
	at   time.Duration // time of the change
}

// Per-Step review limits, for a full sweep and for changed nodes. A review takes a few
// microseconds, and losing a third of 1,000 nodes can affect a million ranges.
const (
	maxSwept    = 2000
	maxReviewed = 4096
)

// behind reports whether ranges of changed nodes are waiting for review.
func (s *sweep) behind() bool { return len(s.nodes) > 0 }

// reviewOf queues a review of every range that n holds or leads. A node is queued at most once; if
// it changes during its review, it is queued again.
func (c *cluster) reviewOf(n *node) {
	if !n.reviewPending {
		n.reviewPending = true
		c.sweep.nodes = append(c.sweep.nodes, changedNode{n, c.now})
	}
}

// reviewSome reviews the next batch of ranges of changed nodes.
func (c *cluster) reviewSome() {
	s := &c.sweep
	for left := maxReviewed; s.behind(); {
		first := s.nodes[0]
		if s.next == 0 {
			first.node.reviewPending = false // later changes queue the node again
		}
		if s.next, left = c.reviewFrom(first, s.next, left); s.next != 0 {
			return
		}
		s.nodes = s.nodes[1:]
	}
	s.nodes = nil
}

// reviewFrom reviews up to left ranges of a node, starting at from. It returns the resume ID (0
// when done) and the remaining budget.
func (c *cluster) reviewFrom(
	n changedNode, from ids.RangeID, left int,
) (next ids.RangeID, remain int) {
	held, led := n.node.holds.Iter(), n.node.leads.Iter()
	holds, leads := held.Seek(from), led.Seek(from)
	for ; holds || leads; left-- {
		if !leads || holds && held.Key() <= led.Key() {
			next = held.Key()
		} else {
			next = led.Key()
		}
		if left == 0 {
			return next, 0
		}
		if holds && held.Key() == next {
			holds = held.Next()
		}
		if leads && led.Key() == next {
			leads = led.Next()
		}
		c.reviewSince(c.dir.byID[next], n.at)
	}
	return 0, left
}

// setRules installs a rule set. Each range keeps its old rule until the sweep reaches it.
func (c *cluster) setRules(s *rules.Set) {
	c.ruleSet = s
	c.resolved = make(map[*rules.Rule]*resolvedRule, len(s.Rules()))
	for _, r := range s.Rules() {
		c.resolved[r] = &resolvedRule{Rule: r}
	}
	c.trackPrefixes()
	c.assignPeerGraphs()
	c.topology++
	c.sweepAll()
	c.nodesChanged()
}

// ruleFor returns the resolved rule for a key.
func (c *cluster) ruleFor(key []byte) *resolvedRule {
	return c.current(c.resolved[c.ruleSet.Of(key)])
}

// current returns u, first recomputing its fit and ideal if the nodes have changed. Step does the
// same for rules that nothing else has accessed.
func (c *cluster) current(u *resolvedRule) *resolvedRule {
	if u.at == c.topology {
		return u
	}
	goal, ideal, fresh := u.goal(), u.ideal, u.at == 0
	var usable []rules.Labels
	u.at, u.fit = c.topology, c.fitting(u.Rule, func(n *node) bool {
		return n.membership < memberDecommissioning || n.awaitsReplacement()
	})
	for _, id := range c.order {
		n := c.nodes[id]
		if n.desc == nil || n.membership >= memberDecommissioning || !u.Allows(n.labels) {
			continue
		}
		if n.phase > phaseDead && n.membership == memberActive {
			usable = append(usable, n.labels)
		}
	}
	u.ideal = idealOf(u.Rule, usable)
	if !fresh && (u.goal() != goal || u.ideal != ideal) {
		c.sweepAll()
	}
	return u
}

// fitting returns how many replicas of a rule fit on the selected nodes, live or not.
func (c *cluster) fitting(r *rules.Rule, some func(*node) bool) int {
	count := 0
	var fit []rules.Labels
	for _, n := range c.nodes { // order-free: a count
		if n.desc == nil || !some(n) || !r.Allows(n.labels) {
			continue
		}
		if count++; r.Isolate != "" {
			fit = append(fit, n.labels)
		}
	}
	if r.Isolate != "" {
		return r.Placeable(fit)
	}
	return count
}

// idealOf returns the collision score of a greedy, maximally diverse placement. If there are too
// few nodes, it returns math.MaxInt, so that no replica is moved for diversity while nodes are
// unavailable.
func idealOf(r *rules.Rule, nodes []rules.Labels) int {
	if len(nodes) < r.Replicas {
		return math.MaxInt
	}
	var replicas []rules.Labels
	used := make([]bool, len(nodes))
	for len(replicas) < r.Replicas {
		best, lowest := -1, 0
		for i, n := range nodes {
			if adds := r.Adds(replicas, n); !used[i] && (best < 0 || adds < lowest) {
				best, lowest = i, adds
			}
		}
		used[best] = true
		replicas = append(replicas, nodes[best])
	}
	return r.Collisions(replicas)
}

// assignRule looks up and sets r's rule.
func (c *cluster) assignRule(r *rangeState) {
	r.rule = c.ruleFor(r.desc.GetStart())
	ruleBounds := c.ruleSet.Bounds(r.desc.GetStart(), r.desc.GetEnd())
	r.straddles = len(ruleBounds)+len(c.quotaBoundsIn(r.desc)) > 0 && r.id() != systemRange
}

// systemRange is the range that holds placement's state. It absorbs only removed keyspaces, and its
// leader splits it only to move the sessions into a separate range.
const systemRange = ids.RangeID(1)

// sweepAll schedules an incremental review of every range.
func (c *cluster) sweepAll() {
	if c.sweep.running {
		c.sweep.again = true
		return
	}
	c.sweep.running, c.sweep.from = true, ""
}

// sweepSome re-resolves the rules if nodes have changed, and runs the next batch of the sweep.
func (c *cluster) sweepSome() {
	if c.resolvedAt != c.topology {
		c.resolvedAt = c.topology
		for _, r := range c.ruleSet.Rules() {
			c.current(c.resolved[r])
		}
	}
	c.reviewSome()
	if !c.sweep.running || c.sweep.behind() {
		return
	}
	var some []*rangeState
	c.dir.byStart.Ascend(c.sweep.from, func(_ string, r *rangeState) bool {
		some = append(some, r)
		return len(some) < maxSwept
	})
	for _, r := range some {
		c.assignRule(r)
		c.review(r)
	}
	if len(some) == maxSwept {
		c.sweep.from = string(some[maxSwept-1].desc.GetEnd())
		return
	}
	c.sweep.running, c.sweep.again, c.sweep.from = c.sweep.again, false, ""
}
