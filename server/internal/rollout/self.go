package rollout

import (
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// view is the state of the cluster during one check.
type view struct {
	*adminpb.StatusReply
	live nodeSet
}

// degraded reports whether a failure elsewhere can explain missing ranges or replicas.
func (v view) degraded() bool {
	return len(v.GetContests()) > 0 || slices.ContainsFunc(v.GetNodes(),
		func(n *adminpb.NodeStatus) bool { return !v.live[n.GetNode().GetNodeId()] })
}

// lost reports whether a range cannot elect a leader, however long this node waits.
func (v view) lost(d *metapb.RangeDescriptor) bool {
	for _, nodes := range voters(d) {
		all := len(nodes)
		up := slices.DeleteFunc(nodes, func(n uint64) bool { return !v.live[n] })
		if len(up) <= all/2 {
			return true
		}
	}
	return slices.ContainsFunc(v.GetContests(),
		func(c *metapb.Contest) bool { return c.GetRangeId() == d.GetRangeId() })
}

// briefSilence is how long a node may be silent after a restart, or on a busy machine.
const briefSilence = 20 * time.Second

// mayReturn reports whether a voter of a range has been silent only briefly.
func (v view) mayReturn(d *metapb.RangeDescriptor) bool {
	return slices.ContainsFunc(v.GetNodes(), func(n *adminpb.NodeStatus) bool {
		return !n.GetLive() && n.GetSilentSeconds() < briefSilence.Seconds() &&
			d.ReplicaOn(n.GetNode().GetNodeId()) != nil
	})
}

func (v view) address(node uint64) string {
	for _, n := range v.GetNodes() {
		if n.GetNode().GetNodeId() == node {
			return n.GetNode().GetAddress()
		}
	}
	return ""
}

// checkPlaced returns an error if a range still lacks a replica that this node is to provide.
//
// A pod that has lost its volume joins as a new node at its old address. No other pod is unready on
// behalf of the dead node, so this one must be, or the next eviction would cost the quorum.
func (c *checker) checkPlaced(v view, d *metapb.RangeDescriptor) error {
	current := voters(d)[0]
	if !v.degraded() && v.GetUnderReplicated() > 0 && len(current) < minRedundant {
		return fmt.Errorf("r%d is still under-replicated", d.GetRangeId())
	}
	if slices.Contains(current, c.self) {
		return nil
	}
	for _, n := range current {
		if !v.live[n] && v.address(n) == v.address(c.self) {
			return fmt.Errorf("the replica of r%d on n%d, which had this node's address, has not been replaced yet", d.GetRangeId(), n)
		}
	}
	return nil
}
