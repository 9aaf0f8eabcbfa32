// Package metapb defines the cluster metadata that nodes store and exchange: range descriptors,
// reports, placement commands and rules, and access lists.
package metapb

import (
	"bytes"
	"slices"
)

// Common queries on descriptors. A nil descriptor holds no keys.

// Holds reports whether the range contains key.
func (x *RangeDescriptor) Holds(key []byte) bool {
	return bytes.Compare(x.GetStart(), key) <= 0 && bytes.Compare(key, x.GetEnd()) < 0
}

// HoldsSpan reports whether the range contains [start, end).
func (x *RangeDescriptor) HoldsSpan(start, end []byte) bool {
	return bytes.Compare(x.GetStart(), start) <= 0 && bytes.Compare(end, x.GetEnd()) <= 0
}

// ReplicaOn returns the replica on a node, or nil if none exists.
//
//lint:allow bare-id messages carry plain numbers
func (x *RangeDescriptor) ReplicaOn(node uint64) *Replica {
	for _, r := range x.GetReplicas() {
		if r.GetNodeId() == node {
			return r
		}
	}
	return nil
}

// IsJoint reports whether the range is in a joint configuration.
func (x *RangeDescriptor) IsJoint() bool {
	return slices.ContainsFunc(x.GetReplicas(), func(r *Replica) bool {
		return r.GetRole() != ReplicaRole_REPLICA_ROLE_VOTER && !r.isLearner()
	})
}

// RedundantVoters is the number of voters with which a range survives the loss of a node.
const RedundantVoters = 3

// IsRedundant reports whether the range has RedundantVoters, not counting those that a joint
// configuration is still adding.
func (x *RangeDescriptor) IsRedundant() bool {
	voters := 0
	for _, r := range x.GetReplicas() {
		if !r.isLearner() && r.GetRole() != ReplicaRole_REPLICA_ROLE_VOTER_INCOMING {
			voters++
		}
	}
	return voters >= RedundantVoters
}

// HasLearner reports whether the range has a learner replica.
func (x *RangeDescriptor) HasLearner() bool {
	return slices.ContainsFunc(x.GetReplicas(), (*Replica).isLearner)
}

func (x *Replica) isLearner() bool { return x.GetRole() == ReplicaRole_REPLICA_ROLE_LEARNER }

// Aligned reports whether two ranges have their replicas on the same nodes and all of them are
// voters, as a merge requires.
func (x *RangeDescriptor) Aligned(other *RangeDescriptor) bool {
	if len(x.GetReplicas()) != len(other.GetReplicas()) {
		return false
	}
	for _, r := range x.GetReplicas() {
		o := other.ReplicaOn(r.GetNodeId())
		if o == nil || r.GetRole() != ReplicaRole_REPLICA_ROLE_VOTER || o.GetRole() != r.GetRole() {
			return false
		}
	}
	return true
}
