package admin

import (
	"context"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

// ProbeFrom has a peer probe this node, and returns an error unless the probe arrives.
func (a *Service) ProbeFrom(ctx context.Context, peer ids.NodeID) error {
	// The peer uses 1/probeSteps of the time.
	ctx, cancel := context.WithTimeout(noderpc.Forward(ctx), probeSteps*probeTimeout)
	defer cancel()
	r := &adminpb.StatusRequest{LocalOnly: true, OfNode: uint64(a.self)}
	_, err := a.probeAt(ctx, peer, a.self, r)
	return err
}
