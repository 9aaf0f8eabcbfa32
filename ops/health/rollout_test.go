package health

import (
	"context"
	"errors"
	"strings"
	"testing"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// ownStatuses serves the local status of each node that it has.
type ownStatuses struct {
	adminpb.AdminClient
	of map[uint64]*adminpb.StatusReply
}

func (o ownStatuses) Status(
	_ context.Context, r *adminpb.StatusRequest, _ ...grpc.CallOption,
) (*adminpb.StatusReply, error) {
	if reply := o.of[r.GetOfNode()]; reply != nil && r.GetLocalOnly() {
		return reply, nil
	}
	return nil, errors.New("no response")
}

func TestARolloutWaitsForEveryLiveNode(t *testing.T) {
	own := func(id uint64, wait string) *adminpb.StatusReply {
		return &adminpb.StatusReply{AnsweredBy: id, Nodes: []*adminpb.NodeStatus{{RolloutWait: wait}}}
	}
	s := &Report{Nodes: []Node{{ID: 1, Live: true}, {ID: 2}, {ID: 3, Live: true}}}
	for want, third := range map[string]*adminpb.StatusReply{
		"":                       own(3, ""),
		"r7 is behind":           own(3, "r7 is behind"),
		"no response":            nil,
		"another node responded": own(1, ""),
	} {
		admin := ownStatuses{of: map[uint64]*adminpb.StatusReply{1: own(1, ""), 3: third}}
		got := s.RolloutWait(t.Context(),
			func(ctx context.Context, f func(context.Context, adminpb.AdminClient) error) error {
				return f(ctx, admin)
			})
		if (got == "") != (want == "") || !strings.HasSuffix(got, want) {
			t.Errorf("got %q, want the reason %q", got, want)
		}
	}
}
