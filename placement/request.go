package placement

import (
	"errors"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// ErrUnknownRange means that the range is not in the directory.
var ErrUnknownRange = errors.New("no such range")

// Operate starts a manual merge, relocation, scatter or transfer, even while placement is paused.
// Errors wrap ErrRefused, ErrUnknownRange or ErrRetry, and mean that nothing has changed.
func (d *Driver) Operate(r *adminpb.OperateRequest) (*adminpb.OperateReply, error) {
	switch {
	case !d.Active():
		return nil, fmt.Errorf("%w: this node is not the placement driver", meta.ErrRetry)
	case !d.planning:
		return nil, fmt.Errorf("%w: not all nodes have reported their ranges yet", meta.ErrRetry)
	}
	c := d.cluster
	c.influence()
	if s := r.GetScatter(); s != nil {
		begun, ops, note, err := scatter(c, s.GetStart(), s.GetEnd())
		reply, err := d.operate(ops, note, err)
		if err == nil {
			reply.Scatter = begun.progress(c)
		}
		return reply, err
	}
	s := c.dir.byID[ids.RangeID(r.GetRangeId())]
	if s == nil {
		return nil, fmt.Errorf("%w: r%d", ErrUnknownRange, r.GetRangeId())
	}
	var op *operator
	var note string
	var err error
	switch what := r.GetWhat().(type) {
	case *adminpb.OperateRequest_Merge:
		op, err = c.requestMerge(s, ids.RangeID(what.Merge.GetRightId()))
	case *adminpb.OperateRequest_Relocate:
		op, note, err = c.requestRelocate(s, what.Relocate.GetNodes())
	case *adminpb.OperateRequest_Transfer:
		op, note, err = c.requestTransfer(s, ids.NodeID(what.Transfer.GetNodeId()))
	default:
		err = fmt.Errorf("%w: this node does not support the request", ErrRefused)
	}
	if op == nil {
		return d.operate(nil, note, err)
	}
	return d.operate([]*operator{op}, note, err)
}

// operate starts the operators of a manual request and builds the reply, or returns err if it is
// non-nil.
func (d *Driver) operate(
	ops []*operator, note string, err error,
) (*adminpb.OperateReply, error) {
	if err != nil {
		return nil, err
	}
	reply := &adminpb.OperateReply{Note: note, Tenure: d.tenure}
	for _, op := range ops {
		d.begin(op)
		reply.Operators = append(reply.Operators, op.describe(d.cluster))
	}
	return reply, nil
}

// idle returns an error if r cannot be changed now. Manual requests ignore cooldowns.
func (c *cluster) idle(r *rangeState) error {
	c.reassign(r)
	switch op := c.opByRange[r.id()]; {
	case op != nil:
		refused := ErrRefused
		if len(op.steps) == 1 && op.steps[0].kind == transferLeader {
			refused = ErrRefusedBriefly
		}
		return fmt.Errorf("%w: %v is busy; try again after this operator finishes: %v", refused, r.id(), op)
	case c.hasNoLeader(r):
		return fmt.Errorf("%w: %v has no leader to carry out the request", ErrRefused, r.id())
	case r.desc.GetMerge() != nil:
		return fmt.Errorf("%w: %v: %s", ErrRefused, r.id(), describeMerge(r.desc))
	case r.changing():
		return fmt.Errorf("%w: %v is in a joint configuration; try again after its leader completes the change",
			ErrRefused, r.id())
	}
	return nil
}

// requestMerge merges a range with its right neighbor. Since left may have split, the caller can
// name the neighbor it expects (0 for any).
func (c *cluster) requestMerge(left *rangeState, named ids.RangeID) (*operator, error) {
	right := c.dir.after(left)
	switch {
	case left.id() == systemRange:
		return nil, fmt.Errorf("%w: range 1 is the system range and is never merged",
			ErrRefused)
	case right == nil && c.dir.last() == left:
		return nil, fmt.Errorf("%w: %v is the last range and has no right neighbor", ErrRefused,
			left.id())
	case right == nil:
		return nil, fmt.Errorf("%w: the right neighbor of %v is currently unknown", ErrRefused,
			left.id())
	case named != 0 && named != right.id():
		return nil, fmt.Errorf("%w: %w: the right neighbor of %v is now %v, not %v", ErrRefused,
			ErrChanged, left.id(), right.id(), named)
	}
	for _, r := range [...]*rangeState{left, right} {
		if err := c.idle(r); err != nil {
			return nil, err
		}
		r.cooldownUntil = min(r.cooldownUntil, c.now)
	}
	if why := c.unmergeable(left, right); why != "" {
		return nil, fmt.Errorf("%w: %s", ErrRefused, why)
	}
	total := left.load.bytes + right.load.bytes
	if total >= c.rangeSize {
		return nil, fmt.Errorf("%w: %v and %v hold %s together, and would be split again at %s",
			ErrRefused, left.id(), right.id(), formatBytes(total), formatBytes(c.rangeSize))
	}
	steps := c.mergeSteps(left, right)
	if steps == nil {
		return nil, fmt.Errorf("%w: the replicas of %v and %v cannot be moved to the same nodes right now",
			ErrRefused, left.id(), right.id())
	}
	return newMerge(left, right, kindRequest, fmt.Sprintf("merge with %v was requested",
		right.id()), steps), nil
}

// requestRelocate moves a range's replicas to exactly the given nodes. The first becomes the
// leader.
func (c *cluster) requestRelocate(
	r *rangeState, nodes []uint64,
) (op *operator, note string, err error) {
	// Validate the request before checking whether the range is busy, since retrying would not fix
	// an invalid request.
	target, err := c.relocateTarget(r, nodes)
	if err == nil {
		err = c.idle(r)
	}
	if err != nil {
		return nil, "", err
	}
	steps := c.relocation(r, target, target[0])
	if len(steps) == 0 {
		return nil, fmt.Sprintf("%v is already on these nodes", r.id()), nil
	}
	return newOperator(r, kindRequest, fmt.Sprintf("relocation to %s was requested",
		names(target)), steps...), "", nil
}

// relocateTarget validates the nodes of a relocation request.
func (c *cluster) relocateTarget(r *rangeState, nodes []uint64) ([]ids.NodeID, error) {
	if len(nodes) != r.rule.Replicas {
		return nil, fmt.Errorf("%w: rule %s requires %d replicas of %v: specify exactly that many nodes (got %d)", ErrRefused, r.rule.Name, r.rule.Replicas, r.id(), len(nodes))
	}
	var target []ids.NodeID
	for _, number := range nodes {
		id := ids.NodeID(number)
		n := c.nodes[id]
		switch {
		case slices.Contains(target, id):
			return nil, fmt.Errorf("%w: %v is named twice, but a node can hold only one replica of a range",
				ErrRefused, id)
		case n == nil || n.desc == nil || n.gone():
			return nil, fmt.Errorf("%w: %w: %v", ErrRefused, ErrUnknownNode, id)
		case n.phase < phaseLive:
			return nil, fmt.Errorf("%w: %v has been unresponsive for %s", ErrRefused, id,
				formatDuration(c.silence(n)))
		case n.sheds():
			return nil, fmt.Errorf("%w: %v is %s", ErrRefused, id, n.shedReason())
		case r.rule.Why(n.labels) != "":
			return nil, fmt.Errorf("%w: %s (%v)", ErrRefused, r.rule.Why(n.labels), id)
		case r.desc.ReplicaOn(uint64(id)) == nil && !n.mayHold():
			return nil, fmt.Errorf("%w: %v cannot receive replicas right now: %s", ErrRefused, id, n.whyNoReplicas())
		}
		target = append(target, id)
	}
	if c.reducesDiversity(r, target) {
		return nil, fmt.Errorf("%w: these nodes would needlessly put replicas of %v in the same failure domain: %s", ErrRefused, r.id(), c.describeClosest(r, target))
	}
	if lead := c.nodes[target[0]]; !lead.mayLead() {
		return nil, fmt.Errorf("%w: the first node becomes the leader, but %v cannot lead right now: %s",
			c.leadRefusal(lead), lead.id, c.whyNoLeaders(lead))
	}
	return target, nil
}

// requestTransfer transfers a range's leadership.
func (c *cluster) requestTransfer(
	r *rangeState, to ids.NodeID,
) (op *operator, note string, err error) {
	if err := c.idle(r); err != nil {
		return nil, "", err
	}
	if r.leader == to && r.dormant {
		return nil, fmt.Sprintf("%v is dormant, and %v leads it once it is used", r.id(), to), nil
	}
	if r.leader == to {
		return nil, fmt.Sprintf("%v already leads %v", to, r.id()), nil
	}
	n, p := c.nodes[to], r.desc.ReplicaOn(uint64(to))
	switch {
	case p == nil:
		var holders []ids.NodeID
		for _, x := range r.desc.GetReplicas() {
			holders = append(holders, ids.NodeID(x.GetNodeId()))
		}
		return nil, "", fmt.Errorf("%w: %v has no replica of %v: choose one of %s",
			ErrRefused, to, r.id(), names(holders))
	case p.GetRole() != roleVoter:
		return nil, "", fmt.Errorf("%w: the replica of %v on %v is not a voter", ErrRefused, r.id(), to)
	case !n.mayLead():
		return nil, "", fmt.Errorf("%w: %v cannot lead right now: %s",
			c.leadRefusal(n), to, c.whyNoLeaders(n))
	case c.unresponsive(r, p):
		return nil, "", fmt.Errorf("%w: the replica of %v on %v is not responding to its leader",
			ErrRefused, r.id(), to)
	}
	return newTransfer(r, kindRequest, to, fmt.Sprintf("transfer to %v was requested", to)), "", nil
}

// shedReason returns the state that makes n give up its leaders.
func (n *node) shedReason() string {
	if n.membership != memberActive {
		return describeMembership(n.membership)
	}
	return "stopping"
}

// whyNoReplicas explains why n cannot receive replicas, or returns "".
func (n *node) whyNoReplicas() string {
	switch {
	case n.desc == nil:
		return "it is not registered"
	case n.gone():
		return "it is decommissioned"
	case n.phase < phaseLive:
		return "it is unresponsive"
	case n.sheds():
		return "it is " + n.shedReason()
	case n.readOnly:
		return "it is read-only because its disk is nearly full"
	case n.lowDisk:
		return fmt.Sprintf("it has less than %d%% of its disk free", 100/fullBelow)
	case !n.full:
		return "it has not reported its ranges yet"
	}
	return ""
}

// onlyOnProbation reports whether nothing but its probation keeps leaders away from n.
func (n *node) onlyOnProbation() bool {
	return n.phase == phaseLive && n.reported && n.full && !n.unfit && !n.sheds() && !n.readOnly
}

// leadRefusal returns the kind of error for a request to make n a leader while it cannot lead.
func (c *cluster) leadRefusal(n *node) error {
	if n.onlyOnProbation() && c.probation(n) <= probationFactor*c.suspectAfter {
		return ErrRefusedBriefly
	}
	return ErrRefused
}

// whyNoLeaders explains why n cannot receive leaders.
func (c *cluster) whyNoLeaders(n *node) string {
	if n.unfit && n.phase >= phaseLive {
		return "it has an alarm (see flotilla status)"
	}
	if n.onlyOnProbation() {
		return c.describeProbation(n)
	}
	return n.whyNoReplicas()
}
