package rpc

import (
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// Handshake decides whether a node accepts a peer. It rejects a node of another cluster, an earlier
// incarnation, a copied data directory, and a store that was rolled back. All its state is in the
// store and it uses neither goroutines nor clocks, so the simulator runs it unchanged.
type Handshake struct {
	Cluster uint64
	Self    ids.NodeID
	Store   *store.Store
}

// Accept checks a peer's hello and durably records the peer's incarnation and nonce. It first
// raises this node's cluster version to the peer's, because the peer may use that version's
// formats. It may block for an fsync.
func (h Handshake) Accept(hello *metapb.Hello) error {
	if hello.GetClusterId() != h.Cluster {
		return fmt.Errorf("n%d belongs to cluster %016x, this node to %016x: check its --join",
			hello.GetNodeId(), hello.GetClusterId(), h.Cluster)
	}
	peer := ids.NodeID(hello.GetNodeId())
	if peer == h.Self || peer == 0 {
		return fmt.Errorf("a peer claims this node's ID %v: one of the two runs on a copied directory", peer)
	}
	if err := CheckRollback(h.Store, peer, hello.GetBeginnings()); err != nil {
		return err
	}
	if err := h.Store.Identity().Raise(version.Cluster(hello.GetProtocolMin())); err != nil {
		return err
	}
	return h.record(peer, hello)
}

// record stores an accepted peer's incarnation and position. Once a peer has sent start positions,
// a later hello that lacks them does not raise its recorded incarnation. Such a hello may come from
// a process running on an old copy of the peer's disk, and recording it would cause the real peer
// to be rejected as an earlier incarnation.
func (h Handshake) record(peer ids.NodeID, hello *metapb.Hello) error {
	id, incarnation := h.Store.Identity(), ids.Incarnation(hello.GetLife())
	starts := decodeStartPositions(hello.GetBeginnings())
	if len(starts) == 0 {
		known, err := id.PeerPosition(peer)
		if err != nil || known.Incarnation != 0 && known.Incarnation < incarnation {
			return err
		}
	}
	if err := id.RecordPeer(peer, incarnation, hello.GetMark()); err != nil {
		return err
	}
	if len(starts) > 0 {
		id.RecordPeerPosition(peer, starts[len(starts)-1])
	}
	return nil
}

// CheckRollback returns an error if a peer's start positions show that its disk was rolled back. A
// datagram has none, and passes.
func CheckRollback(s *store.Store, peer ids.NodeID, starts []*metapb.Beginning) error {
	if canary.On(canary.HandshakeIgnoresRollback) {
		return nil
	}
	return s.Identity().CheckIncarnationStarts(peer, decodeStartPositions(starts))
}

// MustStop reports whether an error from Accept proves that the peer has lost data, so that the
// peer must stop when it receives the rejection.
func MustStop(err error) bool {
	return errors.Is(err, store.ErrDiskRollback) || errors.Is(err, store.ErrEarlierIncarnation)
}

// StartPositions returns the store positions at which this node's incarnations started, in the form
// that a hello carries.
func StartPositions(s *store.Store) []*metapb.Beginning {
	var all []*metapb.Beginning
	for _, b := range s.IncarnationStarts() {
		all = append(all, &metapb.Beginning{
			Life: uint64(b.Incarnation), Position: b.Position, Nonce: b.Nonce,
		})
	}
	return all
}

func decodeStartPositions(starts []*metapb.Beginning) []store.IncarnationStart {
	var all []store.IncarnationStart
	for _, b := range starts {
		all = append(all, store.IncarnationStart{
			Incarnation: ids.Incarnation(b.GetLife()), Position: b.GetPosition(),
			Nonce: b.GetNonce(),
		})
	}
	return all
}

// DatagramHello builds a hello from the fields of a datagram header. The hello has no start
// positions and never raises the cluster version.
func DatagramHello(
	cluster uint64, from, to ids.NodeID, incarnation ids.Incarnation, nonce uint64,
) *metapb.Hello {
	return &metapb.Hello{
		ProtocolMin: ProtocolMin, ProtocolMax: ProtocolMax,
		ClusterId: cluster, NodeId: uint64(from), Life: uint64(incarnation), Mark: nonce,
		ToNodeId: uint64(to),
	}
}
