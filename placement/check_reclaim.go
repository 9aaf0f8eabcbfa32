package placement

import (
	"fmt"
	"time"
)

// The range of a removed keyspace is merged into its left neighbor as soon as its leader reports it
// as reclaimable. Size, load, stickiness and recent rebalancing do not matter. The neighbor may be
// a keyspace in use or the system range, so it stays in place, and the removed keyspace moves to
// its nodes, whatever their number.

// reclaimRetry is the delay before a blocked reclamation is reconsidered. It is short because
// adjacent removed keyspaces block each other.
const reclaimRetry = 2 * time.Second

// reclaim returns the merge that reclaims r, or requeues r and returns nil.
func (c *cluster) reclaim(r *rangeState) *operator {
	left := c.dir.previous(r)
	if c.unreclaimable(left, r) == "" {
		c.reassign(left)
		if steps := c.mergeSteps(left, r); steps != nil {
			return newMerge(left, r, kindMerge, fmt.Sprintf("%v is a removed keyspace", r.id()), steps)
		}
	}
	c.enqueueMerge(r, c.now+reclaimRetry)
	return nil
}

// unreclaimable returns the reason why left, which may be nil, cannot absorb the removed keyspace r
// now, or "".
func (c *cluster) unreclaimable(left, r *rangeState) string {
	switch {
	case left == nil:
		return "its left neighbor is currently unknown"
	case r.rule.Keyspace != "" && !left.desc.Aligned(r.desc):
		// its history may still hold data that the rule keeps on certain nodes
		return fmt.Sprintf("it would have to move to the nodes of %v, but rule %s still applies to it; delete that rule", left.id(), r.rule.Name)
	}
	if why := c.unreadyToMerge(left, r); why != "" {
		return why
	}
	return c.shedsReplica(left, r)
}

// reclaimable explains what happens to the range of a removed keyspace.
func (e *explainer) reclaimable() {
	left := e.c.dir.previous(e.r)
	if why := e.c.unreclaimable(left, e.r); why != "" {
		e.addf("it is a removed keyspace, but cannot be merged yet: %s", why)
	} else {
		e.addf("it is a removed keyspace, and will be merged into %v", left.id())
	}
}
