// Package descriptor inspects range descriptors and derives new ones for splits and membership
// changes. A descriptor is immutable once other code can see it, so these functions return modified
// copies.
package descriptor

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cespare/xxhash/v2"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// ErrRefused is returned for a change that is not valid for the range.
var ErrRefused = errors.New("change refused")

// Clone returns a deep copy of d.
func Clone(d *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	return proto.Clone(d).(*metapb.RangeDescriptor)
}

// Overlaps reports whether two half-open spans share a key.
func Overlaps(aStart, aEnd, bStart, bEnd []byte) bool {
	return bytes.Compare(aStart, bEnd) < 0 && bytes.Compare(bStart, aEnd) < 0
}

// BoundsHash returns a hash of d's span. Every log entry header contains it.
func BoundsHash(d *metapb.RangeDescriptor) uint64 {
	var length [8]byte
	binary.LittleEndian.PutUint64(length[:], uint64(len(d.GetStart())))
	var h xxhash.Digest
	h.Reset()
	_, _ = h.Write(length[:])
	_, _ = h.Write(d.GetStart())
	_, _ = h.Write(d.GetEnd())
	return h.Sum64()
}

// Replica returns the replica of d with the given ID, or nil.
func Replica(d *metapb.RangeDescriptor, id ids.ReplicaID) *metapb.Replica {
	for _, r := range d.GetReplicas() {
		if r.GetReplicaId() == uint64(id) {
			return r
		}
	}
	return nil
}

// Node returns the node of a replica, or 0 if d has no such replica.
func Node(d *metapb.RangeDescriptor, id ids.ReplicaID) ids.NodeID {
	return ids.NodeID(Replica(d, id).GetNodeId())
}

// Peers maps each replica of d to its node.
func Peers(d *metapb.RangeDescriptor) map[ids.ReplicaID]ids.NodeID {
	peers := make(map[ids.ReplicaID]ids.NodeID, len(d.GetReplicas()))
	for _, r := range d.GetReplicas() {
		peers[ids.ReplicaID(r.GetReplicaId())] = ids.NodeID(r.GetNodeId())
	}
	return peers
}

// WithLearner adds a learner on node, with a new replica ID.
func WithLearner(
	d *metapb.RangeDescriptor, node ids.NodeID,
) (*metapb.RangeDescriptor, ids.ReplicaID, error) {
	if node == 0 || d.ReplicaOn(uint64(node)) != nil {
		return nil, 0, fmt.Errorf("%w: node %d already has a replica", ErrRefused, node)
	}
	next := Clone(d)
	id := ids.ReplicaID(max(next.GetNextReplicaId(), 1))
	next.Replicas = append(next.Replicas, &metapb.Replica{
		NodeId:    uint64(node),
		ReplicaId: uint64(id),
		Role:      metapb.ReplicaRole_REPLICA_ROLE_LEARNER,
	})
	next.NextReplicaId = uint64(id) + 1
	next.Generation++
	return next, id, nil
}

// WithRole changes a replica's role. Its current role must be from.
func WithRole(
	d *metapb.RangeDescriptor, id ids.ReplicaID, from, to metapb.ReplicaRole,
) (*metapb.RangeDescriptor, error) {
	next := Clone(d)
	r := Replica(next, id)
	if r == nil || r.GetRole() != from {
		return nil, fmt.Errorf("%w: replica %d is %v, not %v", ErrRefused, id, r.GetRole(), from)
	}
	r.Role = to
	next.Generation++
	return next, nil
}

// WithoutLearner removes a learner.
func WithoutLearner(
	d *metapb.RangeDescriptor, id ids.ReplicaID,
) (*metapb.RangeDescriptor, error) {
	if r := Replica(d, id); r.GetRole() != metapb.ReplicaRole_REPLICA_ROLE_LEARNER || r == nil {
		return nil, fmt.Errorf("%w: replica %d is not a learner", ErrRefused, id)
	}
	next := Clone(d)
	kept := next.Replicas[:0]
	for _, r := range next.Replicas {
		if r.GetReplicaId() != uint64(id) {
			kept = append(kept, r)
		}
	}
	next.Replicas = kept
	next.Generation++
	return next, nil
}

// LeaveJoint returns the descriptor that results from leaving d's joint configuration.
func LeaveJoint(d *metapb.RangeDescriptor) *metapb.RangeDescriptor {
	next := Clone(d)
	kept := next.Replicas[:0]
	for _, r := range next.Replicas {
		switch r.GetRole() {
		case metapb.ReplicaRole_REPLICA_ROLE_VOTER_INCOMING:
			r.Role = metapb.ReplicaRole_REPLICA_ROLE_VOTER
		case metapb.ReplicaRole_REPLICA_ROLE_VOTER_DEMOTING:
			r.Role = metapb.ReplicaRole_REPLICA_ROLE_LEARNER
		case metapb.ReplicaRole_REPLICA_ROLE_VOTER_OUTGOING:
			continue
		}
		kept = append(kept, r)
	}
	next.Replicas = kept
	next.Generation++
	return next
}

// Split splits d at key. Both halves get the parent's replicas and its generation plus one.
func Split(
	d *metapb.RangeDescriptor, key []byte, right ids.RangeID,
) (l, r *metapb.RangeDescriptor) {
	l, r = Clone(d), Clone(d)
	l.End = bytes.Clone(key)
	l.Generation++
	r.Start = bytes.Clone(key)
	r.RangeId = uint64(right)
	r.Generation++
	r.StickyUntil, r.ForkedAt = 0, 0 // both apply to the parent's start key only
	return l, r
}

// ConfState returns the Raft configuration of a descriptor that is not joint.
func ConfState(d *metapb.RangeDescriptor) *metapb.ConfState {
	c := &metapb.ConfState{}
	for _, r := range d.GetReplicas() {
		if r.GetRole() == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			c.Learners = append(c.Learners, r.GetReplicaId())
		} else {
			c.Voters = append(c.Voters, r.GetReplicaId())
		}
	}
	return c
}

// ConfStateFromRaft converts a Raft configuration to its stored form.
func ConfStateFromRaft(c *raftpb.ConfState) *metapb.ConfState {
	return &metapb.ConfState{ // cloned because Raft owns c
		Voters:         slices.Clone(c.GetVoters()),
		Learners:       slices.Clone(c.GetLearners()),
		VotersOutgoing: slices.Clone(c.GetVotersOutgoing()),
		LearnersNext:   slices.Clone(c.GetLearnersNext()),
		AutoLeave:      c.GetAutoLeave(),
	}
}

// String formats the range ID and generation of d.
func String(d *metapb.RangeDescriptor) string {
	return fmt.Sprintf("%v generation %d", ids.RangeID(d.GetRangeId()), d.GetGeneration())
}
