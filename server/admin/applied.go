package admin

import (
	"cmp"
	"context"
	"fmt"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

// maxShowRanges limits the calls in flight that replace one Applied call, on short links.
const maxShowRanges = 4

// rolloutService answers the Applied calls of other nodes.
type rolloutService struct {
	adminpb.UnimplementedRolloutServer
	table *ranges.Table
}

func (s rolloutService) Applied(
	_ context.Context, r *adminpb.AppliedRequest,
) (*adminpb.AppliedReply, error) {
	return s.table.Applied(r.GetRangeIds()), nil
}

// Applied returns the applied indexes of a node's replicas of some ranges. With an error it may
// return a partial reply, in which the index is 0 for each range without an answer.
func (a *Service) Applied(
	ctx context.Context, node ids.NodeID, rangeIDs []uint64,
) (*adminpb.AppliedReply, error) {
	if node == a.self {
		return a.table.Applied(rangeIDs), nil
	}
	conn, err := a.cfg.Router.Conn(node)
	if err != nil {
		return nil, err
	}
	calling, cancel := context.WithTimeout(ctx, a.cfg.Router.Extend(noderpc.Timeout))
	defer cancel()
	request := &adminpb.AppliedRequest{RangeIds: rangeIDs}
	reply, err := adminpb.NewRolloutClient(conn).Applied(calling, request)
	switch n := len(rangeIDs); {
	case status.Code(err) == codes.Unimplemented:
		window := roundtrip.Widen(maxShowRanges, a.RoundTrip())
		return appliedByRange(ctx, adminpb.NewAdminClient(conn), rangeIDs, window)
	case err == nil && (len(reply.GetIndexes()) != n || len(reply.GetLeads()) != n):
		return nil, fmt.Errorf("%v did not answer for all %d ranges", node, n)
	}
	return reply, err
}

// appliedByRange is Applied for a node of release 0.6.0 or earlier, which takes a call per range.
func appliedByRange(
	ctx context.Context, node adminpb.AdminClient, rangeIDs []uint64, window int,
) (*adminpb.AppliedReply, error) {
	reply := &adminpb.AppliedReply{
		Indexes: make([]uint64, len(rangeIDs)), Leads: make([]bool, len(rangeIDs)),
	}
	g, running := errgroup.WithContext(noderpc.Forward(ctx))
	g.SetLimit(window)
	for i, id := range rangeIDs {
		if running.Err() != nil {
			break
		}
		g.Go(func() error {
			calling, cancel := context.WithTimeout(running, noderpc.Timeout)
			defer cancel()
			request := &adminpb.ShowRangeRequest{RangeId: id, LocalOnly: true}
			shown, err := node.ShowRange(calling, request)
			for _, r := range shown.GetReplicas() {
				if r.GetError() == "" {
					reply.Indexes[i], reply.Leads[i] = r.GetApplied(), r.GetRaftState() == "leader"
				}
			}
			if status.Code(err) == codes.NotFound {
				return nil
			}
			return err
		})
	}
	return reply, cmp.Or(g.Wait(), ctx.Err()) // some may have been skipped
}
