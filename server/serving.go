package server

import (
	"context"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// watchServing fails the health checks of a node that can serve nothing. Normally the driver's
// replies show that the node reaches a leader (markReady). Without them, any other leader counts,
// so that the loss of the system range does not take every node out of rotation.
func (n *node) watchServing(ctx context.Context) {
	_ = ctxtime.Every(ctx, heartbeatEvery, func() { // ends only with ctx
		if n.health.SinceReached() > 2*heartbeatEvery {
			n.health.Observe(n.reachesLeader(ctx))
		}
	})
}

// reachesLeader reports whether this node, or a peer that responds, leads a range. A leader that
// loses its quorum steps down.
func (n *node) reachesLeader(ctx context.Context) bool {
	if _, leaders := n.table.Counts(); leaders > 0 {
		return true
	}
	ctx, cancel := context.WithTimeout(ctx, reportTimeout)
	defer cancel()
	return slices.ContainsFunc(n.admin.ProbePeers(ctx, n.registry.Peers()),
		func(peer *adminpb.NodeStatus) bool { return peer.GetLeaders() > 0 })
}
