package server

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
	"github.com/flotilla-kv/flotilla/store"
)

// A node whose disk was rolled back has lost acknowledged writes and votes. Its peers remember its
// store position (see package store) and reject it. The node then stops, because a peer that is
// unaware of the rollback might count its vote. A restart does not help, because the store records
// the position at which each incarnation started.

// How long a starting node waits for its peer handshakes to complete, and how often it checks them.
const (
	handshakeWait         = time.Second
	handshakePollInterval = 5 * time.Millisecond
)

// persistDelay is how long updated peer positions wait to be persisted with another commit before
// they get their own sync.
const persistDelay = 25 * time.Millisecond

// positions implements rpc.Positions.
type positions struct {
	s        *store.Store
	reported signal.Signal // a peer position may need to be persisted
}

func (p positions) Position() uint64 { return p.s.Position() }

func (p positions) Await(ctx context.Context, since uint64, d time.Duration) {
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-ctx.Done():
	case <-p.s.PositionAdvanced(since):
	case <-timer.C:
	}
}

func (p positions) Heard(peer ids.NodeID, incarnation ids.Incarnation, position uint64) {
	p.s.Identity().RecordPeerPosition(peer,
		store.IncarnationStart{Incarnation: incarnation, Position: position})
	p.reported.Give()
}

// persist persists the positions that peers report, until ctx ends. Like any write error, a failure
// stops the node.
func (p positions) persist(ctx context.Context) error {
	for {
		select {
		case <-ctx.Done():
			return nil
		case <-p.reported:
		}
		ctxtime.Sleep(ctx, persistDelay)
		if err := p.s.Identity().SyncPeerPositions(); err != nil {
			return err
		}
	}
}

func (s *Server) startPositions() []*metapb.Beginning { return rpc.StartPositions(s.store) }

// checkRollback returns an error if the store positions at which a peer's incarnations started
// reveal a disk rollback. The stream handshake performs the same check. A rolled-back process keeps
// running until it learns of the rejection, and meanwhile must not change the real node's address
// or raise its incarnation.
func (s *Server) checkRollback(peer ids.NodeID, starts []*metapb.Beginning) error {
	return rpc.CheckRollback(s.store, peer, starts)
}

// checkCaller checks a caller for a disk rollback, and records any rejection. A caller with a
// different store ID may belong to another cluster, and is left for the placement driver to reject.
func (n *node) checkCaller(d *metapb.NodeDescriptor, starts []*metapb.Beginning) error {
	peer, own := ids.NodeID(d.GetNodeId()), n.s.store.Identity().Record().Nonce
	switch {
	case !n.registry.HasStore(peer, d.GetStoreId()):
		return nil
	case peer == n.self && d.GetNonce() != 0 && d.GetNonce() != own:
		return status.Errorf(codes.FailedPrecondition, "%v is already running at %s: another process with the same node ID is using a copy of its data directory", peer, n.s.advertise)
	}
	err := n.s.checkRollback(peer, starts)
	if errors.Is(err, store.ErrDiskRollback) {
		n.refused.Record(peer, err, time.Now())
		return status.Error(codes.DataLoss, err.Error())
	}
	return err
}

// checkHello checks a peer's hello, and records the peer if it is accepted.
func (n *node) checkHello(h *metapb.Hello) error {
	return rpc.Handshake{Cluster: n.cluster, Self: n.self, Store: n.store}.Accept(h)
}

// onRollback stops the node after a peer reports that its disk was rolled back.
func (n *node) onRollback(by ids.NodeID, why error) {
	n.rolledBack.Store(true)
	err := fmt.Errorf("%w: %v refuses this node: %s; writes that %v acknowledged since then are missing from %q: keep the directory, and start a new node with an empty --data and --join; its replicas will be rebuilt from the other nodes", store.ErrDiskRollback, by, noderpc.ErrorText(why), n.self, n.cfg.Data)
	select {
	case n.rollbackErr <- err:
	default: // already reported
	}
}

// awaitHandshakes waits until the peers that share ranges with this node have accepted or rejected
// its streams. Those peers can detect a disk rollback. The placement driver may not detect it, and
// would then advertise the address of a stale disk copy to the whole cluster. After a rejection,
// awaitHandshakes blocks until the node stops.
func (n *node) awaitHandshakes(ctx context.Context) {
	if n.origin != originRestarted || len(n.registry.IDs()) < 2 {
		return
	}
	done := func() bool {
		shared := n.support.Wanted()
		return len(shared) > 0 && !slices.ContainsFunc(shared, func(p ids.NodeID) bool {
			return !n.transport.HandshakeDone(p)
		})
	}
	end := n.cfg.handshakeClock().Add(handshakeWait + roundtrip.FirstCall*n.roundTrip())
	for ctx.Err() == nil && n.cfg.handshakeClock().Before(end) && !n.rolledBack.Load() && !done() {
		ctxtime.Sleep(ctx, handshakePollInterval)
	}
	if n.rolledBack.Load() {
		<-ctx.Done()
	}
}

// stopOnRollback returns an error, which stops the node, once a peer reports a disk rollback.
func (n *node) stopOnRollback(ctx context.Context) error {
	select {
	case <-ctx.Done():
		return nil
	case err := <-n.rollbackErr:
		return errors.Join(err, n.store.Identity().MarkRefused())
	}
}
