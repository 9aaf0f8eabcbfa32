package admin

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// marksService answers the comparisons of other nodes' dormant replicas.
type marksService struct {
	adminpb.UnimplementedMarksServer
	table *ranges.Table
}

func (s marksService) Compare(
	_ context.Context, r *metapb.CompareMarksRequest,
) (*metapb.CompareMarksReply, error) {
	reply, err := s.table.CompareMarks(r)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return reply, nil
}
