package placement

import (
	"math"
	"time"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

// resolvedRule is a rule evaluated against the current nodes.
type resolvedRule struct {
	*rules.Rule
	at    uint64 // value of cluster.topology when the fields below were computed
	fit   int    // number of replicas that can be placed on nodes that are not leaving, live or not
	ideal int    // best collision score achievable on the nodes that are not dead

	peers *peerGraph             // nil without a peer limit
	sets  map[string]*replicaSet // by setKey
}

// goal returns how many live voters a range should have, given the rule and the available nodes.
func (u *resolvedRule) goal() int { return oddFloor(min(u.Replicas, u.fit)) }

// sweep does reviews incrementally, one batch per Step. The replica sets of changed nodes come
// first. A pass over all sets follows if the resolution of a rule has changed. If the rules or the
// quotas themselves have changed, that pass begins with the ranges, to assign their new rules.
//
// Node state (phase, membership, labels) is updated immediately, and per-range decisions use it.
// Only the counters and queues lag behind; they are correct as of each set's last review, and
// Status reports the lag.
//
// While node reviews are pending, only urgent ranges are repaired (see nextToCheck), because an
// unreviewed range may have a higher priority than any range that is not urgent. A range is queued
// by the time its node changed, not by the time of its review, so the final order is the same as
// with an immediate review. A flapping node delays other repairs only if it has more sets than
// can be reviewed between two of its changes.
type sweep struct {
	running, again      bool   // again: run another pass, because something changed during this one
	ranges, rangesAgain bool   // this pass, and the next, has ranges to visit
	epoch               uint32 // incremented by changes of the rules and the quotas
	fromKey             string // key at which the pass resumes
	fromSet             uint64 // set ID at which it resumes after the ranges

	nodes []changedNode // reviewed first, in order of change
	next  uint64        // set ID at which the review of nodes[0] resumes
}

// changedNode is a node whose replica sets need a review.
type changedNode struct {
	node *node
	at   time.Duration // time of the change
}

// Per-Step review limits, for a pass and for changed nodes. A review takes a few microseconds, and
// without a peer limit, each of a million ranges may be in a set of its own.
const (
	maxSwept    = 2000
	maxReviewed = 4096
	// maxVisited includes the ranges that a pass skips, because they have their new rule already.
	maxVisited = 32 * maxSwept
)

// behind reports whether replica sets of changed nodes are waiting for review.
func (s *sweep) behind() bool { return len(s.nodes) > 0 }

// reviewOf queues a review of every replica set of n. A node is queued at most once; if it changes
// during its review, it is queued again.
func (c *cluster) reviewOf(n *node) {
	if !n.reviewPending {
		n.reviewPending = true
		c.sweep.nodes = append(c.sweep.nodes, changedNode{n, c.now})
	}
}

// reviewSome reviews the next batch of replica sets of changed nodes.
func (c *cluster) reviewSome() {
	s := &c.sweep
	for left := maxReviewed; s.behind(); {
		first := s.nodes[0]
		if s.next == 0 {
			first.node.reviewPending = false // later changes queue the node again
		}
		if s.next, left = c.reviewSets(&first.node.sets, s.next, first.at, left); s.next != 0 {
			return
		}
		s.nodes = s.nodes[1:]
	}
	s.nodes = nil
}

// reviewSets reviews sets, starting at the ID from, for a change at the given time. It returns the
// ID at which to resume (0 when done), and what remains of the budget left.
func (c *cluster) reviewSets(
	sets *btree.Map[uint64, *replicaSet], from uint64, since time.Duration, left int,
) (next uint64, remain int) {
	sets.Ascend(from, func(id uint64, s *replicaSet) bool {
		if left > 0 {
			left -= c.reviewSet(s, since, left)
		}
		if left == 0 { // s is not reviewed, or may have more times to reset
			next = id
			return false
		}
		left--
		return true
	})
	return next, left
}

// setRules installs a rule set. Each range keeps its old rule until the sweep reaches it.
func (c *cluster) setRules(s *rules.Set) {
	c.ruleSet = s
	c.resolved = make(map[*rules.Rule]*resolvedRule, len(s.Rules()))
	for _, r := range s.Rules() {
		c.resolved[r] = &resolvedRule{Rule: r, sets: make(map[string]*replicaSet)}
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
		c.sweepSets()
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
	r.rule, r.ruleEpoch = c.ruleFor(r.desc.GetStart()), c.sweep.epoch
	ruleBounds := c.ruleSet.Bounds(r.desc.GetStart(), r.desc.GetEnd())
	r.straddles = len(ruleBounds)+len(c.quotaBoundsIn(r.desc)) > 0 && r.id() != systemRange
}

// systemRange is the range that holds placement's state. It absorbs only removed keyspaces, and its
// leader splits it only to move the sessions into a separate range.
const systemRange = ids.RangeID(1)

// sweepSets schedules an incremental review of every replica set.
func (c *cluster) sweepSets() { c.sweep.running, c.sweep.again = true, c.sweep.running }

// sweepAll is like sweepSets, but also reassigns the rule of every range that is known now.
func (c *cluster) sweepAll() {
	s := &c.sweep
	if s.epoch++; len(c.dir.byID) > 0 {
		s.ranges, s.rangesAgain = true, s.ranges || s.rangesAgain
	}
	c.sweepSets()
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
	s, left := &c.sweep, maxSwept
	if !s.running || s.behind() {
		return
	}
	if s.ranges {
		if left = c.sweepRanges(left); s.ranges {
			return
		}
	}
	if s.fromSet, _ = c.reviewSets(&c.sets, s.fromSet, c.now, left); s.fromSet == 0 {
		s.running, s.ranges, s.again, s.rangesAgain = s.again, s.rangesAgain, false, false
	}
}

// sweepRanges assigns new rules to the next batch of ranges, and returns what remains of the budget
// left.
func (c *cluster) sweepRanges(left int) (remain int) {
	s := &c.sweep
	from, visited := s.fromKey, 0
	s.ranges, s.fromKey = false, ""
	c.dir.byStart.Ascend(from, func(start string, r *rangeState) bool {
		if visited++; left == 0 || visited > maxVisited {
			s.ranges, s.fromKey = true, start
			return false
		}
		if r.ruleEpoch != s.epoch {
			c.assignRule(r)
			c.review(r)
			left--
		}
		return true
	})
	return left
}
