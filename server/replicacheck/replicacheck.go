// Package replicacheck runs the consistency check between the replicas of a range. It has no
// goroutines, timers or I/O: package server and the simulator carry its requests and replies.
//
// The leader collects every replica's checksum at one log index and takes a majority vote. If a
// replica differs, the leader notifies its node. That node does not trust the notification: it runs
// a check of its own, and stops only if a majority of voters disagree with it. No message can
// therefore stop a node whose data is correct.
package replicacheck

import (
	"log/slog"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Check is one consistency check in progress.
type Check struct {
	ranges.Comparison
	// Leader is set if this node started the check as the range's leader.
	Leader bool

	sums map[ids.NodeID]mvcc.Delta
}

// New starts a check from the checksum of the replica on node self.
func New(self ids.NodeID, c ranges.Comparison, leader bool) *Check {
	return &Check{c, leader, map[ids.NodeID]mvcc.Delta{self: c.Own.Data}}
}

// Pending returns the nodes whose checksums are still missing.
func (c *Check) Pending() (nodes []ids.NodeID) {
	for _, r := range c.Replicas {
		node := ids.NodeID(r.GetNodeId())
		if _, ok := c.sums[node]; !ok {
			nodes = append(nodes, node)
		}
	}
	return nodes
}

// Request returns the request for a replica's checksum. If differs is set, the request also
// notifies the receiver that its replica was outvoted.
func (c *Check) Request(differs bool) *adminpb.HeldRequest {
	return &adminpb.HeldRequest{RangeId: uint64(c.Range), Index: uint64(c.Index), Differs: differs}
}

// Serve answers a request on node self. If the request reports that the local replica differs,
// Serve also returns the check that this node must run to verify the claim.
func Serve(
	self ids.NodeID, t *ranges.Table, r *adminpb.HeldRequest,
) (reply *adminpb.HeldReply, verify *Check) {
	c, known := t.Comparison(ids.RangeID(r.GetRangeId()), ids.Index(r.GetIndex()))
	if !known {
		return &adminpb.HeldReply{}, nil
	}
	if r.GetDiffers() {
		verify = New(self, c, false)
	}
	return &adminpb.HeldReply{
		Known: true, Fingerprint: c.Own.Data.Fingerprint, Stats: c.Own.Data.Stats.Proto(),
	}, verify
}

// Record adds a node's reply. A node that has no checksum yet stays pending.
func (c *Check) Record(from ids.NodeID, reply *adminpb.HeldReply) {
	if reply.GetKnown() {
		c.sums[from] = mvcc.Delta{
			Stats: mvcc.StatsFromProto(reply.GetStats()), Fingerprint: reply.GetFingerprint(),
		}
	}
}

// Finish compares the checksums recorded so far by majority vote, and logs them if they differ. On
// the leader it also counts the result, and repairs the range's recorded statistics if all replicas
// agree that they are wrong. If Wrong in the result includes this node, the caller must stop the
// node; otherwise it must notify the nodes in Wrong.
func (c *Check) Finish(t *ranges.Table, log *slog.Logger) ranges.Evaluation {
	j := c.Evaluate(c.sums)
	if c.Leader {
		t.RecordEvaluation(j)
	}
	// Do not repair from a single replica, because its disk may have lost data.
	if c.Leader && j.Result == ranges.AllEqual && len(c.Replicas) > 1 && !c.Own.Matches() {
		t.Correct(c.Comparison)
	}
	if j.Result != ranges.Different && j.Result != ranges.Undecided {
		return j
	}
	for _, r := range c.Replicas {
		node := ids.NodeID(r.GetNodeId())
		if sum, ok := c.sums[node]; ok {
			log.Error("the replicas of a range differ", "range", c.Range, "index", c.Index,
				"node", node, "wrong", slices.Contains(j.Wrong, node), "holds", ranges.FormatChecksum(sum))
		}
	}
	return j
}
