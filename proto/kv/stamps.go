package kv

import (
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Stamps has one clock stamp of each node. It stays within the client, which takes Request.Since
// from it once it knows the node of an attempt; see client/core/stamps.go.
type Stamps []NodeStamp

// NodeStamp is a stamp that a node has sent.
type NodeStamp struct {
	Node  ids.NodeID
	Stamp hlc.Timestamp
}

// Of returns a node's stamp, or 0.
func (s Stamps) Of(n ids.NodeID) hlc.Timestamp {
	for _, e := range s {
		if e.Node == n {
			return e.Stamp
		}
	}
	return 0
}
