package placement

import (
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

// An operator can run for minutes after it was planned. These guards recheck the cluster before
// each voter change: a change that has become unsafe is deferred, and an obsolete one is cancelled.

// responsive counts the voters that are believed to be responding.
func (c *cluster) responsive(r *rangeState, voters []ids.NodeID) (count int) {
	for _, id := range voters {
		n, p := c.nodes[id], r.desc.ReplicaOn(uint64(id))
		count += boolToInt(n != nil && n.phase >= phaseLive && (p == nil || !c.unresponsive(r, p)))
	}
	return count
}

// spareVoters returns how many more voters can fail without losing quorum. It is negative if quorum
// is already lost.
func (c *cluster) spareVoters(r *rangeState, voters []ids.NodeID) int {
	return c.responsive(r, voters) - (len(voters)/2 + 1)
}

// weakens reports whether a voter change would reduce r's fault tolerance and leave it unable to
// survive another failure.
func (c *cluster) weakens(r *rangeState, before, after []ids.NodeID) bool {
	is := c.spareVoters(r, after)
	return is < 1 && is < c.spareVoters(r, before)
}

// votersOf returns the nodes of r's voters; in a joint configuration, the incoming ones.
func (r *rangeState) votersOf() (all []ids.NodeID) {
	for _, p := range r.desc.GetReplicas() {
		if _, after := votes(p.GetRole()); after {
			all = append(all, ids.NodeID(p.GetNodeId()))
		}
	}
	return all
}

// votersAfter returns the voters after the step.
func (s step) votersAfter(voters []ids.NodeID) []ids.NodeID {
	switch s.kind {
	case promote:
		return append(without(voters, s.node), s.node)
	case swap:
		return append(without(voters, s.node, s.from), s.node)
	case demote:
		return without(voters, s.node)
	}
	return voters
}

// deferReason returns the reason why a voter change must wait, or "". If another voter or the new
// one has stopped responding, an otherwise harmless change could leave the range one failure from
// losing quorum. The step proceeds when the node returns; otherwise the operator times out.
func (s step) deferReason(c *cluster, r *rangeState) string {
	if r.rule.Replicas < 3 || r.reclaimable {
		return "" // the range requires no fault tolerance
	}
	before := r.votersOf()
	if after := s.votersAfter(before); c.weakens(r, before, after) {
		return fmt.Sprintf("only %d of %d voters would be responsive", c.responsive(r, after), len(after))
	}
	return ""
}

// obsoleteReason returns the reason to cancel a running operator, or "". An operator is obsolete if
// it was planned while better nodes were unavailable and would now reduce diversity needlessly.
func (op *operator) obsoleteReason(c *cluster, r *rangeState) string {
	if r.reclaimable && op.other == r.id() {
		return "" // it joins its neighbor, however diverse that is
	}
	u := c.current(r.rule)
	lost := op.blame == 0 || c.phaseOf(r, c.node(op.blame)) == phaseDead
	if r.changing() || op.kind == kindRepair && lost && c.condition(r).tolerates == 0 {
		return "" // a range at risk does not wait for a better target
	}
	now := r.votersOf()
	then, fresh := op.finalVoters(c, r, now)
	if len(fresh) == 0 || len(then) != u.Replicas {
		return ""
	}
	near := c.collisionsOn(r, then)
	if near <= u.ideal || near <= c.collisionsOn(r, now) {
		return ""
	}
	for _, s := range fresh {
		better, paced := c.betterThan(r, s, then, now)
		if better != nil {
			return fmt.Sprintf("%v (%v) is back and gives better diversity than %v",
				better.id, better.labels, s.node)
		}
		if paced {
			return fmt.Sprintf("nodes that give better diversity than %v are back", s.node)
		}
	}
	return ""
}

// finalVoters returns r's voters after the operator, and the steps that add new voters.
func (op *operator) finalVoters(
	c *cluster, r *rangeState, now []ids.NodeID,
) (then []ids.NodeID, fresh []step) {
	then = now
	for _, s := range op.steps[op.at:] {
		if op.rangeOf(c, s) != r {
			continue
		}
		then = s.votersAfter(then)
		if (s.kind == promote || s.kind == swap) && !slices.Contains(now, s.node) {
			fresh = append(fresh, s)
		}
	}
	return then, fresh
}

// betterThan returns a node that gives better diversity than the step's target. This may be the
// step's source, if the replica is allowed to stay there.
func (c *cluster) betterThan(r *rangeState, s step, then, now []ids.NodeID) (*node, bool) {
	others := c.labelsAt(then, s.node, 0)
	adds := r.rule.Adds(others, c.nodes[s.node].labels)
	if adds == 0 {
		return nil, false
	}
	from := c.nodes[s.from]
	if from != nil && !c.mustLeave(r, from) && r.rule.Adds(others, from.labels) < adds {
		return from, false
	}
	return c.findTarget(targetQuery{r: r, others: others, taken: append(then, now...), below: adds,
		sparesRoom: c.wideOutage()})
}

// mustLeave reports whether r's replica cannot stay on n.
func (c *cluster) mustLeave(r *rangeState, n *node) bool {
	return c.phaseOf(r, n) == phaseDead || n.membership >= memberDecommissioning ||
		n.desc != nil && !r.rule.Allows(n.labels)
}

// collisionsOn returns the collision score that r would have on the given nodes.
func (c *cluster) collisionsOn(r *rangeState, nodes []ids.NodeID) int {
	return r.rule.Collisions(c.labelsAt(nodes, 0, 0))
}

// reducesDiversity reports whether moving r to target would reduce diversity needlessly: either no
// replica has to move, or better nodes exist and placement would immediately move the range again.
func (c *cluster) reducesDiversity(r *rangeState, target []ids.NodeID) bool {
	if near := c.collisionsOn(r, target); near <= c.collisionsOn(r, r.votersOf()) {
		return false
	} else if near > c.current(r.rule).ideal {
		return true
	}
	return !slices.ContainsFunc(r.votersOf(), func(id ids.NodeID) bool {
		return c.mustLeave(r, c.nodes[id])
	})
}

// describeClosest describes the two nodes whose localities are closest.
func (c *cluster) describeClosest(r *rangeState, nodes []ids.NodeID) string {
	text, highest := "", 0
	for i, a := range nodes {
		for _, b := range nodes[:i] {
			la, lb := c.nodes[a].labels, c.nodes[b].labels
			if near := r.rule.Near(la, lb); near > highest {
				text, highest = fmt.Sprintf("%v is in %v and %v is in %v", b, lb, a, la), near
			}
		}
	}
	return text
}

// whyBarred returns the reason why the rule's isolation keeps n from receiving a new or replacement
// replica of r, or "".
func (c *cluster) whyBarred(r *rangeState, n *node) string {
	var others []rules.Labels
	for _, id := range r.votersOf() {
		if o := c.nodes[id]; c.phaseOf(r, o) != phaseDead {
			others = append(others, o.labels)
		}
	}
	return r.rule.WhyBarred(others, n.labels)
}
