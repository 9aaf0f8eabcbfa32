package rpc

import (
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Features is a set of extensions to the peer protocol; the first release has none. A node lists
// its features in every Hello, and messages to it omit whatever it does not support.
//
// To add a part to multiraft.Message, give it an extended part bit (encode.go) and a feature, link
// the two in Features.parts, and then encode and decode it. A message that is empty without the
// part is not sent. Transport.Features reports in advance whether a peer supports it.
type Features uint64

const (
	// FeatureSecondHello allows another Hello on an open Raft stream after the cluster version
	// rises.
	FeatureSecondHello Features = 1 << iota
	// FeatureEstimates means that the node's consistency checks accept estimated statistics, which
	// blind puts cause (ranges/write_blind.go).
	FeatureEstimates
	// FeatureSleep allows multiraft.Message.Sleep. Without it, a notice is a plain departure.
	FeatureSleep

	featuresEnd // must be last
)

// allFeatures is the set that this binary supports.
const allFeatures = featuresEnd - 1

// Has reports whether f includes all the given features.
func (f Features) Has(these Features) bool { return f&these == these }

// parts returns the parts of a multiraft.Message that a node with these features can decode.
func (f Features) parts() uint64 {
	if f.Has(FeatureSleep) {
		return partsReleased | partSleep
	}
	return partsReleased
}

// Features returns the features in a node's latest Hello, or none before the first handshake. Safe
// for concurrent use.
func (t *Transport) Features(n ids.NodeID) Features {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.features[n]
}

func (t *Transport) noteFeatures(h *metapb.Hello) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.features[ids.NodeID(h.GetNodeId())] = Features(h.GetFeatures())
}
