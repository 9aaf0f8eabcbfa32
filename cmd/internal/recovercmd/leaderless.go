package recovercmd

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// leaderlessPageSize keeps a reply small, although every node adds so many replicas to it.
const leaderlessPageSize = 2048

// listLeaderless returns the ranges that have a replica on the kept node but no leader, in key
// order.
func (s *rangeRecovery) listLeaderless(ctx context.Context) ([]uint64, error) {
	return pageLeaderless(s.keep, func(r *adminpb.CopiesRequest) (*adminpb.CopiesReply, error) {
		s.keepAlive()
		return ops.Call(ctx, s.conn, adminpb.CopiesClient.Copies, r)
	})
}

func pageLeaderless(
	node uint64, fetch func(*adminpb.CopiesRequest) (*adminpb.CopiesReply, error),
) (list []uint64, err error) {
	request := &adminpb.CopiesRequest{Leaderless: true, Limit: leaderlessPageSize}
	for {
		reply, err := fetch(request)
		if err != nil {
			return nil, err
		}
		page := slices.DeleteFunc(reply.GetCopies(),
			func(x *adminpb.RangeCopy) bool { return x.GetNodeId() != node })
		slices.SortStableFunc(page, byStart)
		from := request.Start
		for _, x := range page {
			if x.GetError() != "" {
				return nil, fmt.Errorf("n%d is not responding: %s", node, x.GetError())
			}
			// A node that ignores the limit sends all its ranges again.
			if end := x.GetRange().GetDescriptor_().GetEnd(); bytes.Compare(end, from) > 0 {
				list, request.Start = append(list, rangeOf(x)), end
			}
		}
		if len(page) < leaderlessPageSize || bytes.Equal(from, request.Start) {
			return list, nil
		}
	}
}
