package placement

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// stepKind is the action of a step.
type stepKind uint8

const (
	addLearner stepKind = iota
	catchUp             // sends no command; waits for the learner to catch up
	promote
	demote
	removeLearner
	transferLeader
	swap  // promotes step.node and demotes step.from in one joint change
	split // splits at step.key
	merge // merges with the right neighbor, step.other
)

// Step timeouts. A learner may queue behind other snapshots and then receive a whole range, and a
// merge waits for the slowest replica. Every other step is a single log entry.
const (
	catchUpTimeout  = 5 * time.Minute
	changeTimeout   = 30 * time.Second
	transferTimeout = 10 * time.Second
	mergeTimeout    = time.Minute
	// An operator fails once its learner's node has not reported for graceFactor times
	// SuspectAfter.
	graceFactor = 4
)

// step is a single change to a range.
type step struct {
	kind stepKind
	// reserved makes a snapshot count towards the limits before the earlier steps have finished.
	reserved bool
	node     ids.NodeID // node of the affected replica; 0 for split and merge
	from     ids.NodeID // swap: the voter to demote
	// range that the step applies to: the right side of a merge, or 0 for the operator's own range
	of    ids.RangeID
	other ids.RangeID // merge: the right side
	key   []byte      // split: the split key; merge: the end of the right side
}

// finished reports whether r already shows the step's effect.
func (s step) finished(r *rangeState) bool {
	replica := r.desc.ReplicaOn(uint64(s.node))
	switch s.kind {
	case addLearner:
		return replica != nil
	case catchUp:
		return replica != nil && (replica.GetRole() == roleVoter ||
			slices.Contains(r.caughtUp, replica.GetReplicaId()))
	case promote:
		return replica != nil && replica.GetRole() == roleVoter
	case demote:
		return voteless(replica)
	case swap:
		return replica != nil && replica.GetRole() == roleVoter &&
			voteless(r.desc.ReplicaOn(uint64(s.from)))
	case removeLearner:
		return replica == nil
	case split:
		return bytes.Compare(r.desc.GetEnd(), s.key) <= 0
	case merge:
		return bytes.Compare(r.desc.GetEnd(), s.key) >= 0
	default:
		return r.leader == s.node
	}
}

// voteless reports whether p is nil or a learner.
func voteless(p *metapb.Replica) bool { return p == nil || p.GetRole() == roleLearner }

// failReason returns the reason why the step can no longer succeed, or "".
func (s step) failReason(c *cluster, r *rangeState) string {
	if r.desc.IsJoint() && s.kind != addLearner && s.kind != catchUp {
		return "" // wait for the range to leave the joint configuration
	}
	replica := r.desc.ReplicaOn(uint64(s.node))
	n := c.nodes[s.node]
	switch s.kind {
	case addLearner, catchUp:
		if s.kind == catchUp && replica == nil {
			return fmt.Sprintf("the learner on %v was removed", s.node)
		}
		if n == nil || c.silence(n) > graceFactor*c.suspectAfter {
			return fmt.Sprintf("%v is unresponsive", s.node)
		}
		if r.haltedOn(s.node) != nil {
			return fmt.Sprintf("the learner on %v has halted", s.node)
		}
	case promote, swap:
		if replica == nil {
			return fmt.Sprintf("the learner on %v was removed", s.node)
		}
		if s.kind == swap && r.leader == s.from {
			return fmt.Sprintf("%v has become the leader", s.from)
		}
		if replica.GetRole() == roleLearner && n != nil &&
			c.silence(n) > graceFactor*c.suspectAfter {
			return fmt.Sprintf("%v is unresponsive", s.node)
		}
		if replica.GetRole() == roleLearner && r.haltedOn(s.node) != nil {
			return fmt.Sprintf("the learner on %v has halted", s.node)
		}
	case demote:
		// Never demote the leader.
		if r.leader == s.node {
			return fmt.Sprintf("%v has become the leader", s.node)
		}
	case removeLearner:
		if replica != nil && replica.GetRole() == roleVoter {
			return fmt.Sprintf("the replica on %v is a voter", s.node)
		}
	case transferLeader:
		if replica == nil || replica.GetRole() != roleVoter {
			return fmt.Sprintf("%v is not a voter of the range", s.node)
		}
		if n == nil || !n.mayLead() || c.unresponsive(r, replica) {
			return fmt.Sprintf("%v cannot lead now", s.node)
		}
	case split:
		if bytes.Compare(r.desc.GetStart(), s.key) >= 0 {
			return "the key is outside the range"
		}
	case merge:
		return s.mergeFailReason(c, r)
	}
	return ""
}

// mergeFailReason is failReason for a merge step.
func (s step) mergeFailReason(c *cluster, left *rangeState) string {
	right := c.dir.byID[s.other]
	switch {
	case left.desc.GetMerge() != nil || right != nil && right.desc.GetMerge() != nil:
		return "" // the merge is in progress; the left range's Raft log decides its outcome
	case right == nil || !bytes.Equal(left.desc.GetEnd(), right.desc.GetStart()):
		return fmt.Sprintf("the right neighbor is no longer %v", s.other)
	case kv.IsKeyspaceHead(right.desc.GetStart()) && !right.reclaimable:
		return fmt.Sprintf("the keyspace %v is in use again", s.other)
	case right.leader != left.leader:
		return fmt.Sprintf("%v and %v are led by different nodes", left.id(), s.other)
	case !left.desc.Aligned(right.desc):
		return fmt.Sprintf("the replicas of %v and %v are on different nodes", left.id(), s.other)
	}
	return ""
}

// slowestSnapshot is the lowest snapshot rate assumed, in bytes per second. It is used to extend
// the catch-up timeout for very large ranges, such as etcd keyspaces.
const slowestSnapshot = 8 << 20

func (s step) timeout(r *rangeState) time.Duration {
	switch s.kind {
	case catchUp:
		return max(catchUpTimeout, time.Duration(r.load.bytes/slowestSnapshot)*time.Second)
	case transferLeader:
		return transferTimeout
	case merge:
		return mergeTimeout
	default:
		return changeTimeout
	}
}

// effect calls add with each change to a node's replicas, leaders and load that the step has yet to
// make.
func (s step) effect(
	c *cluster, r *rangeState, add func(n ids.NodeID, replicas, leaders int, l load),
) {
	if s.finished(r) {
		return
	}
	held, led, none := r.load.held(), r.load.led(), load{}
	switch s.kind {
	case addLearner:
		add(s.node, +1, 0, held)
	case removeLearner:
		add(s.node, -1, 0, held.negative())
	case transferLeader:
		add(s.node, 0, +1, led)
		if r.leader != 0 && !r.dormant {
			add(r.leader, 0, -1, led.negative())
		}
	case merge: // a merge does not change any node's bytes or load
		if right := c.dir.byID[s.other]; right != nil && right.leader != 0 {
			add(right.leader, 0, -boolToInt(!right.dormant), none)
			for _, p := range right.desc.GetReplicas() {
				add(ids.NodeID(p.GetNodeId()), -1, 0, none)
			}
		}
	}
}

// command returns the command that performs the step, or nil if none should be sent now.
func (s step) command(c *cluster, r *rangeState, reason string) *metapb.Order {
	if r.changing() { // wait until the leader reports the change as complete
		return nil
	}
	if s.deferReason(c, r) != "" {
		return nil
	}
	o := &metapb.Order{
		RangeId: r.desc.GetRangeId(), Generation: r.desc.GetGeneration(),
		NodeId: uint64(s.node), Reason: reason,
	}
	replica := r.desc.ReplicaOn(uint64(s.node))
	o.ReplicaId = replica.GetReplicaId()
	switch s.kind {
	case addLearner:
		o.Kind = metapb.OrderKind_ORDER_KIND_ADD_LEARNER
	case promote:
		o.Kind = metapb.OrderKind_ORDER_KIND_PROMOTE
	case swap:
		s.fillSwap(o, r, replica)
	case demote:
		o.Kind = metapb.OrderKind_ORDER_KIND_DEMOTE
	case removeLearner:
		o.Kind = metapb.OrderKind_ORDER_KIND_REMOVE_LEARNER
	case transferLeader:
		o.Kind = metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER
	case split:
		o.Kind, o.SplitKey = metapb.OrderKind_ORDER_KIND_SPLIT, s.key
	case merge:
		right := c.dir.byID[s.other]
		if right == nil || right.changing() {
			return nil
		}
		o.Kind = metapb.OrderKind_ORDER_KIND_MERGE
		o.OtherRangeId, o.OtherGeneration = uint64(s.other), uint64(right.generation())
	default:
		return nil
	}
	return o
}

// fillSwap fills in the command for a swap: both the promotion and the demotion, or whichever has
// not happened yet.
func (s step) fillSwap(o *metapb.Order, r *rangeState, learner *metapb.Replica) {
	old := r.desc.ReplicaOn(uint64(s.from))
	switch {
	case learner.GetRole() == roleVoter:
		o.Kind = metapb.OrderKind_ORDER_KIND_DEMOTE
		o.NodeId, o.ReplicaId = uint64(s.from), old.GetReplicaId()
	case voteless(old):
		o.Kind = metapb.OrderKind_ORDER_KIND_PROMOTE
	default:
		o.Kind = metapb.OrderKind_ORDER_KIND_PROMOTE
		o.DemoteReplicaId = old.GetReplicaId()
	}
}

// String describes the step for display.
func (s step) String() string {
	words := ""
	switch s.kind {
	case addLearner:
		words = fmt.Sprintf("add a learner on %v", s.node)
	case catchUp:
		words = fmt.Sprintf("wait for the learner on %v", s.node)
	case promote:
		words = fmt.Sprintf("promote %v", s.node)
	case swap:
		words = fmt.Sprintf("swap in %v for %v", s.node, s.from)
	case demote:
		words = fmt.Sprintf("demote %v", s.node)
	case removeLearner:
		words = fmt.Sprintf("remove the learner on %v", s.node)
	case split:
		words = fmt.Sprintf("split at %s", formatKey(s.key))
	case merge:
		words = fmt.Sprintf("merge with %v", s.other)
	default:
		words = fmt.Sprintf("transfer leadership to %v", s.node)
	}
	if s.of != 0 {
		words = fmt.Sprintf("%v: %s", s.of, words)
	}
	return words
}
