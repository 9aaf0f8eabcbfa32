package admin

import (
	"context"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// ErrNoHandshake means that a peer has not yet checked this node for a disk rollback.
var ErrNoHandshake = errors.New("compare marks: the nodes have no Raft stream")

// marksService answers the requests of other nodes' dormant replicas.
type marksService struct {
	adminpb.UnimplementedMarksServer
	table      *ranges.Table
	acceptedBy func(ids.NodeID) bool
}

func (s marksService) Compare(
	_ context.Context, r *metapb.CompareMarksRequest,
) (*metapb.CompareMarksReply, error) {
	if !s.acceptedBy(ids.NodeID(r.GetFromNode())) {
		return nil, status.Error(codes.Unavailable, ErrNoHandshake.Error())
	}
	reply, err := s.table.CompareMarks(r)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return reply, nil
}

// campaignsService starts elections for nodes that should not lead a dormant range themselves.
type campaignsService struct {
	adminpb.UnimplementedCampaignsServer
	table *ranges.Table
}

func (s campaignsService) Campaign(
	_ context.Context, r *adminpb.CampaignRequest,
) (*adminpb.CampaignReply, error) {
	accepted := s.table.Campaign(ids.RangeID(r.GetRangeId()), ids.Term(r.GetTerm()))
	return &adminpb.CampaignReply{Accepted: accepted}, nil
}
