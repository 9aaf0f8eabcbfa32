package server

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// predecessorsRecord is the node-local record that holds the clusters that this one has replaced,
// and whether it is a standby, as a marshaled metapb.NodeReportReply.
const predecessorsRecord = "predecessors"

// loadPredecessors lets a restarted node serve their clients before it reaches a placement driver.
func (n *node) loadPredecessors() error {
	data, err := n.store.State().GetLocal(predecessorsRecord)
	if err != nil {
		return fmt.Errorf("read the cluster's predecessors: %w", err)
	}
	saved := &metapb.NodeReportReply{}
	if err := proto.Unmarshal(data, saved); err != nil {
		return fmt.Errorf("decode the cluster's predecessors: %w", err)
	}
	n.api.SetLineage(saved.GetPredecessors(), saved.GetStandby())
	return nil
}

// applyPredecessors publishes and saves the driver's list, if it has changed.
func (n *node) applyPredecessors(clusters []uint64, standby bool) {
	if n.api == nil || !n.api.SetLineage(clusters, standby) {
		return
	}
	data, err := proto.Marshal(&metapb.NodeReportReply{Predecessors: clusters, Standby: standby})
	if err == nil {
		err = saveLocal(n.store, predecessorsRecord, data)
	}
	if err != nil {
		n.cfg.Logger.Warn("cannot save the cluster's predecessors", "error", err)
	}
}
