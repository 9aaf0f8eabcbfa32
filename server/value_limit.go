package server

import (
	"cmp"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Any node may come to hold or forward any value, so the member with the lowest --max-value-size
// sets the limit on new values, whichever node leads their range. Each node announces its own limit
// in its descriptor, and the registry spreads and persists it. A member counts until it is
// decommissioned, because one that is down must catch up when it returns, and because writes should
// not succeed only during an outage.

// valueLimit returns this node's --max-value-size, or the default for its present memory limit.
func (s *Server) valueLimit() int {
	forMemory := s.cfg.MemoryValueBytes
	if s.cfg.Resized != nil {
		forMemory = s.cfg.Resized().MemoryValueBytes
	}
	return min(cmp.Or(forMemory, s.cfg.MaxValueBytes), s.cfg.MaxValueBytes)
}

// lowestValueLimit implements ranges.Config.LowestValueLimit.
func (n *node) lowestValueLimit() (bytes int, of ids.NodeID) {
	own, peer := n.s.valueLimit(), n.smallestPeer.Load()
	if peer != nil && int(peer.GetMaxValueBytes()) < own {
		return int(peer.GetMaxValueBytes()), ids.NodeID(peer.GetNodeId())
	}
	return own, n.self
}

// findSmallestPeer records the other member with the lowest limit on values, if any reports one.
func (n *node) findSmallestPeer() {
	var smallest *metapb.NodeDescriptor
	for _, d := range n.registry.Peers() {
		if limit := d.GetMaxValueBytes(); limit > 0 &&
			(smallest == nil || limit < smallest.GetMaxValueBytes()) {
			smallest = d
		}
	}
	before, _ := n.lowestValueLimit()
	n.smallestPeer.Store(smallest)
	if limit, of := n.lowestValueLimit(); limit != before {
		n.cfg.Logger.Info("the cluster's lowest --max-value-size now limits new values",
			"bytes", limit, "node", uint64(of))
	}
}
