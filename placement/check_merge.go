package placement

import (
	"bytes"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Merge thresholds and limits. The load-based split threshold is twenty times higher, so noise
// cannot make a range alternate between splitting and merging.
const (
	coldCPU        = 5000 // microseconds per second
	coldOperations = 100  // per second
	// The limit on concurrent merges is one per nodesPerMerge nodes, but at least minMerges.
	minMerges     = 2
	nodesPerMerge = 8
	// mergeRetry is the delay before a blocked merge is reconsidered.
	mergeRetry = time.Minute
)

// smallAndCold reports whether r, considered alone, qualifies for a merge.
func (c *cluster) smallAndCold(r *rangeState) bool {
	return c.mergeBelow > 0 && r.id() != systemRange && r.stats != "" &&
		r.load.bytes < c.mergeBelow && r.load.cpu < coldCPU &&
		r.load.writes+r.load.reads < coldOperations
}

// trackMergeCandidate updates the merge queue after a report about r. A range is enqueued when it
// becomes small and cold, and is due once it has remained small, cold and unchanged for MergeAfter.
func (c *cluster) trackMergeCandidate(r *rangeState) {
	switch tiny := c.smallAndCold(r); {
	case r.reclaimable:
		c.enqueueMerge(r, c.now)
	case !tiny:
		c.dequeueMerge(r)
	case r.mergeAt == never:
		c.enqueueMerge(r, c.now+c.mergeAfter)
	}
}

func (c *cluster) enqueueMerge(r *rangeState, at time.Duration) {
	c.dequeueMerge(r)
	r.mergeAt = at
	c.mergeable.Set(rangeTimer{until: at, id: r.id()})
}

func (c *cluster) dequeueMerge(r *rangeState) {
	if r.mergeAt != never {
		c.mergeable.Delete(rangeTimer{until: r.mergeAt, id: r.id()})
		r.mergeAt = never
	}
}

// nextMerge examines one due entry of the merge queue. It returns a merge or nil, and whether more
// entries may be due.
func (c *cluster) nextMerge() (op *operator, more bool) {
	first, ok := c.mergeable.Min()
	if !ok || first.until > c.now {
		return nil, false
	}
	r := c.dir.byID[first.id]
	c.dequeueMerge(r)
	if r.reclaimable {
		return c.reclaim(r), true
	}
	if !c.smallAndCold(r) {
		return nil, true
	}
	if due := r.changedAt + c.mergeAfter; due > c.now {
		c.enqueueMerge(r, due)
		return nil, true
	}
	again := farAway
	for _, pair := range [...][2]*rangeState{{r, c.dir.after(r)}, {c.dir.previous(r), r}} {
		left, right := pair[0], pair[1]
		if left == nil || right == nil || !c.smallTogether(left, right) {
			continue // the neighbor gets its own queue entry once it becomes small
		}
		if apart := c.sticky(right); apart > 0 {
			again = min(again, apart) // a permanent split is never rechecked
			continue
		}
		if c.unmergeable(left, right) == "" && c.stableForMerge(left) && c.stableForMerge(right) {
			c.reassign(left)
			c.reassign(right)
			if steps := c.mergeSteps(left, right); steps != nil {
				return newMerge(left, right, kindMerge, fmt.Sprintf(
					"%v and %v hold %s together and have been cold for %s", left.id(), right.id(),
					formatBytes(left.load.bytes+right.load.bytes),
					formatDuration(c.mergeAfter)), steps), true
			}
		}
		again = min(again, mergeRetry)
	}
	if again < farAway {
		c.enqueueMerge(r, c.now+again)
	}
	return nil, true
}

func newMerge(left, right *rangeState, k kind, reason string, steps []step) *operator {
	op := newOperator(left, k, reason, steps...)
	op.other = right.id()
	return op
}

func (c *cluster) smallTogether(left, right *rangeState) bool {
	return c.smallAndCold(left) && c.smallAndCold(right) &&
		left.load.bytes+right.load.bytes < c.mergeBelow
}

// stableForMerge reports whether this driver has seen no change to r for MergeAfter.
func (c *cluster) stableForMerge(r *rangeState) bool { return r.changedAt+c.mergeAfter <= c.now }

// unmergeable returns the reason, other than size, why two ranges cannot be merged now, or "".
func (c *cluster) unmergeable(left, right *rangeState) string {
	switch {
	case !bytes.Equal(left.desc.GetEnd(), right.desc.GetStart()):
		return fmt.Sprintf("%v does not start where %v ends", right.id(), left.id())
	case left.id() != systemRange && bytes.Equal(right.desc.GetStart(), []byte{kv.UserPrefix}):
		return fmt.Sprintf("%v holds no user keys", left.id())
	case kv.IsKeyspaceHead(right.desc.GetStart()):
		return fmt.Sprintf("%v is an etcd keyspace", right.id())
	case left.rule.Rule != right.rule.Rule:
		return fmt.Sprintf("%v follows rule %s but %v follows rule %s", left.id(), left.rule.Name,
			right.id(), right.rule.Name)
	case c.isQuotaBound(right.desc.GetStart()):
		return fmt.Sprintf("a quota starts or ends between %v and %v", left.id(), right.id())
	case left.id() == systemRange:
		return "range 1 is the system range and is never merged"
	}
	if why := c.unreadyToMerge(left, right); why != "" {
		return why
	}
	if l, r := voters(left), voters(right); l != r {
		return fmt.Sprintf("%v has %d replicas but %v has %d", left.id(), l, right.id(), r)
	}
	stays, moves := mergeRoles(left, right)
	if c.reducesDiversity(moves, stays.votersOf()) {
		return fmt.Sprintf("the replicas of %v are less diverse than those of %v",
			stays.id(), moves.id())
	}
	return c.shedsReplica(stays, moves)
}

// unreadyToMerge returns the reason why one of two ranges cannot take part in any merge now, or "".
func (c *cluster) unreadyToMerge(left, right *rangeState) string {
	for _, r := range [...]*rangeState{left, right} {
		switch op := c.opByRange[r.id()]; {
		case op != nil:
			return fmt.Sprintf("%v is busy: %v", r.id(), op)
		case r.cooldownUntil > c.now && (!right.reclaimable || c.backingOff(r)):
			return fmt.Sprintf("%v changed recently and can be merged in %s", r.id(), formatDuration(r.cooldownUntil-c.now))
		case c.hasNoLeader(r):
			return fmt.Sprintf("%v has no leader", r.id())
		case r.changing():
			return fmt.Sprintf("%v has a configuration change or merge in progress", r.id())
		case r.straddles:
			return fmt.Sprintf("%v spans a rule boundary", r.id())
		}
		if why := c.incomplete(r); why != "" {
			return why
		}
	}
	return ""
}

// shedsReplica describes a node that a merge would give a replica although it is losing its
// replicas, or returns "".
func (c *cluster) shedsReplica(stays, moves *rangeState) string {
	for _, id := range without(stays.votersOf(), moves.votersOf()...) {
		if n := c.nodes[id]; n.sheds() {
			return fmt.Sprintf("%v has a replica on %v, which is %s", stays.id(), id, n.shedReason())
		}
	}
	return ""
}

// mergeRoles returns the larger range, which stays in place, and the smaller one, which moves. A
// removed keyspace always moves.
func mergeRoles(left, right *rangeState) (stays, moves *rangeState) {
	if left.load.bytes < right.load.bytes && !right.reclaimable {
		return right, left
	}
	return left, right
}

// incomplete returns a description of a learner or unresponsive replica of r, or "" if r has
// neither. A merge requires all replicas to be responsive voters.
func (c *cluster) incomplete(r *rangeState) string {
	for _, p := range r.desc.GetReplicas() {
		id := ids.NodeID(p.GetNodeId())
		switch {
		case p.GetRole() != roleVoter:
			return fmt.Sprintf("%v has a learner on %v", r.id(), id)
		case c.nodes[id].phase < phaseLive || c.unresponsive(r, p):
			return fmt.Sprintf("the replica of %v on %v is not responding", r.id(), id)
		}
	}
	return ""
}

// mergeSteps returns steps that colocate the replicas and leaders of two ranges and merge them, or
// nil if that is not possible now.
func (c *cluster) mergeSteps(left, right *rangeState) []step {
	stays, moves := mergeRoles(left, right)
	var target []ids.NodeID
	for _, p := range stays.desc.GetReplicas() {
		n := c.nodes[ids.NodeID(p.GetNodeId())]
		if moves.desc.ReplicaOn(uint64(n.id)) == nil &&
			(!n.mayHold() || !c.mayReceiveForBalance(n, moves.load.bytes)) {
			return nil
		}
		target = append(target, n.id)
	}
	if !c.nodes[stays.leader].mayLead() {
		return nil
	}
	steps := c.relocation(moves, target, stays.leader)
	for _, s := range steps {
		if s.kind == transferLeader && !c.nodes[s.node].mayLead() {
			return nil
		}
	}
	if moves == right {
		for i := range steps {
			steps[i].of = right.id()
		}
	}
	return append(steps, step{kind: merge, other: right.id(), key: right.desc.GetEnd()})
}

// relocation returns the steps that move r's voters to exactly the target nodes and its leadership
// to lead (0 for any). Replicas move one at a time, in the order that preserves the most diversity.
func (c *cluster) relocation(r *rangeState, target []ids.NodeID, lead ids.NodeID) []step {
	m := mover{c: c, r: r, leader: r.leader, lead: lead, target: target}
	for _, p := range r.desc.GetReplicas() {
		id := ids.NodeID(p.GetNodeId())
		switch wanted := slices.Contains(target, id); {
		case p.GetRole() == roleVoter:
			m.voters = append(m.voters, id)
			if !wanted {
				m.old = append(m.old, id)
			}
		case !wanted:
			m.do(removeLearner, id)
		}
	}
	for _, id := range target {
		if !slices.Contains(m.voters, id) {
			m.fresh = append(m.fresh, id)
		}
	}
	for len(m.fresh) > 0 || len(m.old) > 0 {
		m.next()
	}
	if lead != 0 && m.leader != lead {
		m.do(transferLeader, lead)
	}
	return m.steps
}

// mover builds the steps of a relocation.
type mover struct {
	c      *cluster
	r      *rangeState
	target []ids.NodeID
	lead   ids.NodeID

	steps      []step
	voters     []ids.NodeID // the voters once the steps built so far have run
	fresh, old []ids.NodeID // voters still to be added (fresh) and removed (old)
	leader     ids.NodeID
}

func (m *mover) do(k stepKind, n ids.NodeID) {
	m.steps = append(m.steps, step{kind: k, node: n})
}

// next moves one replica.
func (m *mover) next() {
	to, from := m.pair()
	if to != 0 {
		m.do(addLearner, to)
		m.do(catchUp, to)
	}
	if from != 0 && from == m.leader && !m.handOver(to) {
		// The leader is the only voter.
		m.do(promote, to)
		m.do(transferLeader, to)
		m.do(demote, from)
		m.do(removeLearner, from)
		m.leader = to
	} else {
		switch {
		case from == 0:
			m.do(promote, to)
		case to == 0:
			m.do(demote, from)
			m.do(removeLearner, from)
		default:
			m.steps = append(m.steps, step{kind: swap, node: to, from: from})
			m.do(removeLearner, from)
		}
	}
	without := func(all []ids.NodeID, n ids.NodeID) []ids.NodeID {
		return slices.DeleteFunc(all, func(x ids.NodeID) bool { return x == n })
	}
	m.fresh, m.old, m.voters = without(m.fresh, to), without(m.old, from), without(m.voters, from)
	if to != 0 {
		m.voters = append(m.voters, to)
	}
}

// handOver adds a step that transfers leadership to a voter that will remain, so that the leader's
// replica can move. It prefers one that may lead, and returns false if no voter remains.
func (m *mover) handOver(to ids.NodeID) bool {
	remaining := slices.DeleteFunc(append([]ids.NodeID{m.lead}, m.target...),
		func(n ids.NodeID) bool { return n == to || !slices.Contains(m.voters, n) })
	if len(remaining) == 0 {
		return false
	}
	i := slices.IndexFunc(remaining, func(n ids.NodeID) bool { return m.c.nodes[n].mayLead() })
	m.leader = remaining[max(i, 0)]
	m.do(transferLeader, m.leader)
	return true
}

// pair chooses the next target and source; either may be 0. The leader's replica moves last.
func (m *mover) pair() (to, from ids.NodeID) {
	rank := m.r.rule
	fresh, old := m.fresh, m.old
	if len(fresh) == 0 {
		fresh = []ids.NodeID{0}
	}
	if len(old) > 1 {
		old = slices.DeleteFunc(slices.Clone(old), func(n ids.NodeID) bool { return n == m.leader })
	}
	if len(old) == 0 {
		return fresh[0], 0
	}
	lowest := -1
	for _, t := range fresh {
		for _, f := range old {
			labels := m.c.labelsAt(m.voters, f, t)
			if near := rank.Collisions(labels); lowest < 0 || near < lowest {
				lowest, to, from = near, t, f
			}
		}
	}
	return to, from
}

// describeMerge describes the merge state recorded in a descriptor.
func describeMerge(d *metapb.RangeDescriptor) string {
	m := d.GetMerge()
	other := ids.RangeID(m.GetRangeId())
	switch m.GetPhase() {
	case metapb.MergePhase_MERGE_PHASE_INTENDED:
		return fmt.Sprintf("it is about to absorb %v", other)
	case metapb.MergePhase_MERGE_PHASE_FROZEN:
		return fmt.Sprintf("it is frozen, because %v is about to absorb it", other)
	default:
		return fmt.Sprintf("a cancelled merge with %v is being cleaned up", other)
	}
}

// Manual splits are sticky: placement does not merge the two halves even if they are small and
// cold, because users pre-split ranges in anticipation of load. The expiration (sticky_until) is
// stored in the right half's descriptor, so every driver sees it. A manual merge clears it.

// stickyForever is the expiration of a permanent split.
const stickyForever = math.MaxInt64

// wallNow returns the wall-clock time in milliseconds. Only user-specified expirations depend on
// it.
func (c *cluster) wallNow() int64 {
	if c.wall == nil {
		return c.now.Milliseconds()
	}
	return c.wall()
}

// sticky returns how much longer a manual split keeps r from merging into its left neighbor, or 0.
func (c *cluster) sticky(r *rangeState) time.Duration {
	until, now := r.desc.GetStickyUntil(), c.wallNow()
	switch {
	case until <= now:
		return 0
	case until == stickyForever || until-now > int64(farAway/time.Millisecond):
		return farAway
	}
	return time.Duration(until-now) * time.Millisecond
}

// describeSticky describes how long a manual split remains in effect.
func (c *cluster) describeSticky(r *rangeState) string {
	if left := c.sticky(r); left < farAway {
		return fmt.Sprintf("for another %s", formatDuration(left))
	}
	return "permanently"
}
