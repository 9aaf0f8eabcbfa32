package ranges

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
)

// Short names for replica roles.
const (
	roleVoter    = metapb.ReplicaRole_REPLICA_ROLE_VOTER
	roleLearner  = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
	roleIncoming = metapb.ReplicaRole_REPLICA_ROLE_VOTER_INCOMING
	roleDemoting = metapb.ReplicaRole_REPLICA_ROLE_VOTER_DEMOTING
)

// RunCommand executes a placement command. It returns a typed error if the generation is stale,
// this replica is not the leader, another change is in progress or the target is lagging. done is
// called once, on any goroutine. A nil error means that the command was applied here or, for a
// leadership transfer, that it has started. After ErrUnknownOutcome, the caller must read the
// descriptor to learn the outcome.
func (t *Table) RunCommand(o *metapb.Order, done func(error)) {
	id := ids.RangeID(o.GetRangeId())
	if o.GetKind() == metapb.OrderKind_ORDER_KIND_SPLIT {
		key := o.GetSplitKey()
		if len(key) == 0 {
			key = nil
		}
		t.split(id, key, o.GetGeneration(), 0,
			func(_, _ *metapb.RangeDescriptor, err error) { done(err) })
		return
	}
	if o.GetKind() == metapb.OrderKind_ORDER_KIND_MERGE {
		t.merge(o, done)
		return
	}
	t.command(id, func(r *Replica) { r.runCommand(o, done) }, func(err error) {
		done(fmt.Errorf("change %v: %w", id, err))
	})
}

// command calls run on the Raft worker of a range, after its election if it is dormant. If that is
// impossible, it calls fail.
func (t *Table) command(id ids.RangeID, run func(*Replica), fail func(error)) {
	t.whenAwake(id, func(r *Replica) {
		if r == nil {
			fail(ErrNoReplica)
		} else if err := r.enqueue(multiraft.TaskFunc(func() { run(r) }), 0); err != nil {
			if r.state.Load().destroyed {
				err = ErrNotLeader // it may just have been unloaded, so a retry can succeed
			}
			fail(err)
		}
	})
}

// runCommand executes a leadership transfer or membership change on the Raft worker.
func (r *Replica) runCommand(o *metapb.Order, done func(error)) {
	op := fmt.Sprintf("%v of %v", o.GetKind(), r.id)
	if err := r.begin(op, o.GetGeneration()); err != nil {
		done(err)
		return
	}
	if o.GetKind() == metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER {
		r.change = nil
		done(r.transfer(o))
		return
	}
	next, change, err := r.plan(o)
	if err == nil && !r.quorumCaughtUp(next) {
		err = fmt.Errorf("%w: no majority of the new voters has caught up", ErrLagging)
	}
	if err == nil {
		err = r.proposeReplicas(next, change, done)
	}
	if err != nil {
		r.change = nil
		done(fmt.Errorf("%s: %w", op, err))
	}
}

// plan turns a command into a new descriptor and a configuration change. Adding or removing a
// learner affects no quorum and is a simple change. All other changes use an explicit joint
// configuration, which this leader or a later one leaves as soon as it is applied.
func (r *Replica) plan(o *metapb.Order) (*metapb.RangeDescriptor, *raftpb.ConfChangeV2, error) {
	d, id := r.descriptor(), ids.ReplicaID(o.GetReplicaId())
	switch o.GetKind() {
	case metapb.OrderKind_ORDER_KIND_ADD_LEARNER:
		next, id, err := descriptor.WithLearner(d, ids.NodeID(o.GetNodeId()))
		return next, single(raftpb.ConfChangeAddLearnerNode, id, false), err
	case metapb.OrderKind_ORDER_KIND_REMOVE_LEARNER:
		next, err := descriptor.WithoutLearner(d, id)
		return next, single(raftpb.ConfChangeRemoveNode, id, false), err
	case metapb.OrderKind_ORDER_KIND_PROMOTE:
		next, err := descriptor.WithRole(d, id, roleLearner, roleIncoming)
		if err == nil && !r.caughtUp(id) {
			err = ErrLagging
		}
		change := single(raftpb.ConfChangeAddNode, id, true)
		if out := ids.ReplicaID(o.GetDemoteReplicaId()); err == nil && out != 0 {
			next, err = r.swap(next, change, out)
		}
		return next, change, err
	case metapb.OrderKind_ORDER_KIND_DEMOTE:
		next, err := r.demote(d, id)
		return next, single(raftpb.ConfChangeAddLearnerNode, id, true), err
	}
	return nil, nil, fmt.Errorf("%w: unknown command", ErrRefused)
}

// demote turns a voter other than this leader into a learner.
func (r *Replica) demote(
	d *metapb.RangeDescriptor, id ids.ReplicaID,
) (*metapb.RangeDescriptor, error) {
	if id == r.self {
		return nil, fmt.Errorf("%w: transfer the leadership first", ErrRefused)
	}
	if !r.knowsSplits(id) {
		return nil, fmt.Errorf("%w: the replica to demote does not yet know that the last split is committed", ErrLagging)
	}
	return descriptor.WithRole(d, id, roleVoter, roleDemoting)
}

// knowsSplits reports whether a replica knows that the range's last split is committed. The
// replica's node also holds a voter of the right half, which is created only when the split is
// applied there. Removing the replica earlier could leave the right half permanently without a
// quorum. It returns true for an unresponsive replica, since waiting would not help.
func (r *Replica) knowsSplits(id ids.ReplicaID) bool {
	for _, p := range r.group().Progress() {
		if p.Replica == id && p.RecentActive {
			return p.Committed >= r.state.Load().split
		}
	}
	return true
}

// swap adds the demotion of a voter to a promotion, as one change with one new generation. Both
// halves of the joint configuration then have the original number of voters. Promoting first and
// demoting afterwards would pass through an even number of voters. That tolerates no additional
// failure, and if the new replica shares a zone with the old one, it puts half of the voters in one
// zone.
func (r *Replica) swap(
	promoted *metapb.RangeDescriptor, change *raftpb.ConfChangeV2, out ids.ReplicaID,
) (*metapb.RangeDescriptor, error) {
	next, err := r.demote(promoted, out)
	if err != nil {
		return nil, err
	}
	next.Generation = promoted.GetGeneration()
	change.Changes = append(change.Changes,
		single(raftpb.ConfChangeAddLearnerNode, out, true).Changes...)
	return next, nil
}

func single(kind raftpb.ConfChangeType, id ids.ReplicaID, joint bool) *raftpb.ConfChangeV2 {
	cc := &raftpb.ConfChangeV2{Changes: []*raftpb.ConfChangeSingle{
		{Type: kind.Enum(), NodeId: new(uint64(id))},
	}}
	if joint {
		cc.Transition = raftpb.ConfChangeTransitionJointExplicit.Enum()
	}
	return cc
}

// proposeReplicas proposes a configuration change whose context holds the new descriptor. Unless it
// returns an error, done is called with the outcome.
func (r *Replica) proposeReplicas(
	next *metapb.RangeDescriptor, cc *raftpb.ConfChangeV2, done func(error),
) error {
	body, err := logentry.EncodeReplicas(next)
	if err != nil {
		return err
	}
	r.flush()
	h := r.headerFor(logentry.Replicas)
	cc.Context = logentry.Encode(h, body)
	if err := r.group().ProposeConfChange(cc); err != nil {
		return errors.Join(ErrDropped, err)
	}
	r.pending.push(&proposal{sequence: h.Sequence, finish: func(v proposalOutcome) {
		r.change = nil
		switch v {
		case applied:
			done(nil)
		case lost:
			done(ErrUnknownOutcome)
		default:
			done(ErrDropped)
		}
	}})
	return nil
}

// leaveJoint leaves a joint configuration, whichever leader entered it. It is called when a joint
// configuration is applied, when a leader becomes ready, and by maintenance until it succeeds.
func (r *Replica) leaveJoint() {
	s := r.state.Load()
	if !s.leads() || r.change != nil || !s.desc.IsJoint() {
		return
	}
	role := descriptor.Replica(s.desc, r.self).GetRole()
	if role != roleVoter && role != roleIncoming {
		r.transferFromJoint(s.desc)
		return
	}
	r.change = &change{op: "leave joint configuration"}
	err := r.proposeReplicas(descriptor.LeaveJoint(s.desc), &raftpb.ConfChangeV2{}, func(error) {})
	if err != nil {
		r.change = nil
		r.revisit()
	}
}

// awaitJointExit is called with the previous descriptor after a membership change is applied. If
// the change left a joint configuration, this leader may be the only replica that knows it. If the
// leader then failed, the others would still need votes from the departed replicas, too few of
// which may be alive (multiraft/confchange.go). The change is therefore not complete until a
// majority of voters durably knows that it is committed. Until then no other change starts and no
// replica is removed. The placement driver, and any caller that evaluates fault tolerance, still
// sees the joint descriptor, which tolerates only as many failures as its weaker half.
//
// Entering a joint configuration needs no such wait. A replica that has not learned of it needs
// only the votes of the previous voters, which the joint configuration counts in the same way.
func (r *Replica) awaitJointExit(before *metapb.RangeDescriptor) {
	s := r.state.Load()
	if !s.lead.isLeader || !before.IsJoint() || s.desc.IsJoint() {
		return
	}
	next := *s
	next.lead.leaving = before
	r.publish(&next)
	c := &change{op: "membership change, waiting for a majority to learn that it is committed"}
	r.change = c
	r.group().AwaitKnown(s.applied, func(known bool) {
		if r.change == c {
			r.change = nil
		}
		if s := r.state.Load(); known && s.lead.leaving == before {
			next := *s
			next.lead.leaving = nil
			r.publish(&next)
			r.sendReport()
			r.revisit()
		}
	})
}

// transferFromJoint transfers leadership to a replica that remains a voter after the joint
// configuration, because this leader does not. If this leader left the configuration itself, it
// would step down on applying the change, possibly before the remaining voters learn that it is
// committed. They would still need votes from the previous voters, and this replica would refuse
// because its log is one entry longer. The group could never elect a leader again. Maintenance
// retries the transfer.
func (r *Replica) transferFromJoint(d *metapb.RangeDescriptor) {
	r.revisit()
	for _, x := range d.GetReplicas() {
		id := ids.ReplicaID(x.GetReplicaId())
		if (x.GetRole() == roleVoter || x.GetRole() == roleIncoming) && r.caughtUp(id) {
			r.transferTo(id)
			return
		}
	}
}

// caughtUp reports whether a replica is responsive, is accepting appends and lags by only a few
// entries. A replica that needs or is receiving a snapshot is not caught up.
func (r *Replica) caughtUp(id ids.ReplicaID) bool {
	applied := r.state.Load().applied
	for _, p := range r.group().Progress() {
		if p.Replica == id {
			return p.State == multiraft.Replicating && p.RecentActive && p.Match+maxLag >= applied
		}
	}
	return false
}

// quorumCaughtUp reports whether a majority of the voters in next is caught up. Otherwise the
// change could leave a group that cannot continue without this leader, since the lagging voters may
// not even exist yet.
func (r *Replica) quorumCaughtUp(next *metapb.RangeDescriptor) bool {
	voters, ready := 0, 0
	for _, x := range next.GetReplicas() {
		if x.GetRole() != roleVoter && x.GetRole() != roleIncoming {
			continue
		}
		voters++
		if id := ids.ReplicaID(x.GetReplicaId()); id == r.self || r.caughtUp(id) {
			ready++
		}
	}
	return ready > voters/2
}

// transfer transfers leadership to a voter that can take over immediately.
func (r *Replica) transfer(o *metapb.Order) error {
	d := r.descriptor()
	target := descriptor.Replica(d, ids.ReplicaID(o.GetReplicaId()))
	if target == nil && o.GetReplicaId() == 0 {
		target = d.ReplicaOn(o.GetNodeId())
	}
	id := ids.ReplicaID(target.GetReplicaId())
	switch {
	case target == nil || target.GetRole() != roleVoter:
		return fmt.Errorf("transfer leadership of %v: %w: the target is not a voter", r.id, ErrRefused)
	case id == r.self:
		return nil
	case !r.caughtUp(id):
		return fmt.Errorf("transfer leadership of %v: %w", r.id, ErrLagging)
	}
	r.transferTo(id)
	return nil
}

// transferTo starts a leadership transfer to a voter.
func (r *Replica) transferTo(id ids.ReplicaID) {
	if !r.checkpointForTransfer(id) {
		return
	}
	r.setTransferee(id)
	r.group().TransferLeader(id)
}

// setTransferee records the likely next leader, as a hint for redirected requests. The hint is
// reset to 0 when a proposal succeeds.
func (r *Replica) setTransferee(id ids.ReplicaID) {
	if s := r.state.Load(); s.lead.transferee != id {
		next := *s
		next.lead.transferee = id
		r.publish(&next)
	}
}
