package placement

import (
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// A replica that halts, for example after a disk error, stays halted until its node restarts, while
// the node itself remains live. The range's leader reports the set of halted replicas; each report
// is valid until the next.
//
// Placement treats a halted replica like one on an unresponsive node: failed immediately, but lost
// only after DeadAfter, since a restart may recover it. A timer reviews the range at that time.

type haltedReplica struct {
	replica uint64
	since   time.Duration // when this driver learned of it
}

const (
	// distrustFor is how long a node is avoided after a replica halts on it. It doubles with each
	// recurrence, up to maxDistrusts times.
	distrustFor  = 10 * time.Minute
	maxDistrusts = 6
)

// distrust starts a backoff for n after a replica has halted on it. The disk may be faulty, and
// without a backoff the node would repeatedly appear empty, be refilled and lose its replicas
// again. During the backoff it receives only replicas that no other node can take. A restart ends
// the backoff, but a successful snapshot does not.
func (c *cluster) distrust(n *node) {
	if c.distrusts(n) {
		return // already backing off; one fault often halts many replicas, so count it once
	}
	n.sched.haltedUntil = c.now + distrustFor<<min(n.sched.halts, maxDistrusts)
	n.sched.halts++
	c.nextPhase = min(c.nextPhase, n.sched.haltedUntil)
}

func (c *cluster) distrusts(n *node) bool { return c.now < n.sched.haltedUntil }

// endDistrust clears n's halted-replica backoff if it has expired or the node has restarted, and
// reconsiders moves that could use the node.
func (c *cluster) endDistrust(n *node, restarted bool) {
	if restarted {
		n.sched.halts = 0
	}
	switch {
	case n.sched.haltedUntil == 0:
	case restarted || !c.distrusts(n):
		n.sched.haltedUntil = 0
		c.nodesChanged()
	default:
		c.nextPhase = min(c.nextPhase, n.sched.haltedUntil)
	}
}

// describeDistrust lists the nodes that are avoided because replicas recently halted on them.
func (c *cluster) describeDistrust() string {
	var on []ids.NodeID
	for _, id := range c.order {
		if c.distrusts(c.nodes[id]) {
			on = append(on, id)
		}
	}
	if len(on) == 0 {
		return ""
	}
	return fmt.Sprintf("; %s recently had halted replicas and will receive no new ones until restarted",
		names(on))
}

// noteHalted returns the halted replicas that r's leader reported, and distrusts the nodes of those
// that are new.
func (c *cluster) noteHalted(r *rangeState, replicas []uint64) (now []haltedReplica) {
	for _, id := range replicas {
		i := slices.IndexFunc(r.halted, func(h haltedReplica) bool { return h.replica == id })
		if i >= 0 {
			now = append(now, r.halted[i])
			continue
		}
		now = append(now, haltedReplica{id, c.now})
		for _, p := range r.desc.GetReplicas() {
			if p.GetReplicaId() == id {
				c.distrust(c.node(ids.NodeID(p.GetNodeId())))
			}
		}
	}
	return now
}

// awaitHalted schedules a review of r for when its halted replicas count as lost.
func (c *cluster) awaitHalted(r *rangeState) {
	for _, h := range r.halted {
		if lost := h.since + c.deadAfter; lost > c.now {
			c.timers.Set(rangeTimer{until: lost, id: r.id()})
		}
	}
}

// extendHalted postpones the deadlines of halted replicas after a driver stall, since they may have
// recovered during it.
func (c *cluster) extendHalted(gap time.Duration) {
	c.halted.Scan(func(id ids.RangeID) bool {
		r := c.dir.byID[id]
		for i := range r.halted {
			r.halted[i].since += gap
		}
		c.awaitHalted(r)
		return true
	})
}

// haltedOn returns r's replica on a node if it has halted, or nil.
func (r *rangeState) haltedOn(n ids.NodeID) *haltedReplica {
	if len(r.halted) == 0 {
		return nil
	}
	id := r.desc.ReplicaOn(uint64(n)).GetReplicaId() // 0 if there is no replica
	for i := range r.halted {
		if r.halted[i].replica == id {
			return &r.halted[i]
		}
	}
	return nil
}

// phaseOf returns the phase of r's replica on n, which is n's phase unless the replica has halted.
func (c *cluster) phaseOf(r *rangeState, n *node) phase {
	return min(n.phase, c.phaseLimit(r, n.id))
}

// phaseLimit returns the best phase that r's replica on a node can have, whatever the node's.
func (c *cluster) phaseLimit(r *rangeState, n ids.NodeID) phase {
	switch h := r.haltedOn(n); {
	case h == nil:
		return phaseStable
	case c.now-h.since >= c.deadAfter:
		return phaseDead
	default:
		return phaseSuspect
	}
}

// haltedNodes returns the nodes whose replicas of r have halted.
func (r *rangeState) haltedNodes() (all []ids.NodeID) {
	for _, p := range r.desc.GetReplicas() {
		if n := ids.NodeID(p.GetNodeId()); r.haltedOn(n) != nil {
			all = append(all, n)
		}
	}
	return all
}

// haltedProblems describes the halted replicas on each live node, with the remedy.
func (c *cluster) haltedProblems() (all []finding.Entry) {
	count, example := make(map[ids.NodeID]int), make(map[ids.NodeID]ids.RangeID)
	c.halted.Scan(func(id ids.RangeID) bool {
		for _, n := range c.dir.byID[id].haltedNodes() {
			if count[n]++; count[n] == 1 {
				example[n] = id
			}
		}
		return true
	})
	for _, id := range c.order {
		if count[id] > 0 && c.nodes[id].phase >= phaseLive {
			all = append(all, problem(finding.Halted, id, "%v is live, but its replica of %s has halted: check its log for the cause; a restart may recover it",
				id, plural(count[id], "range", example[id])))
		}
	}
	return all
}

// describeHalted describes r's halted replica on n, with the remedy.
func (c *cluster) describeHalted(r *rangeState, n *node) string {
	took := c.now - r.haltedOn(n.id).since
	what := "after " + formatDuration(c.deadAfter) + " it will be replaced"
	if took >= c.deadAfter {
		what = "it counts as lost"
	}
	return fmt.Sprintf("halted for %s although the node is live: check the node's log for the cause; a restart may recover it; %s", formatDuration(took), what)
}
