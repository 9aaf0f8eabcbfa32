package conformance

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// split splits a range at a key, and has the next voter lead the right half, so that the halves
// get their timestamps from different clocks.
func split(ctx context.Context, t *testing.T, c *client.Client, key string) {
	t.Helper()
	at := kv.UserKey(nil, []byte(key))
	err := c.Admin(ctx, func(ctx context.Context, admin adminpb.AdminClient) error {
		_, err := admin.SplitRange(ctx, &adminpb.SplitRangeRequest{Key: at})
		return err
	})
	if err != nil {
		t.Fatalf("split at %s: %v", key, err)
	}
	var to uint64
	transfer := func(ctx context.Context, admin adminpb.AdminClient) error {
		list, err := admin.ListRanges(ctx, &adminpb.ListRangesRequest{Start: at})
		if err != nil {
			return err
		}
		i := slices.IndexFunc(list.GetRanges(), func(r *adminpb.RangeInfo) bool {
			return slices.Equal(r.GetDescriptor_().GetStart(), at) && r.GetLeaderNode() != 0
		})
		if i < 0 {
			return fmt.Errorf("no leader is listed for %s", key)
		}
		right := list.GetRanges()[i]
		if !slices.Contains(voters(right), to) {
			next := slices.Index(voters(right), right.GetLeaderNode()) + 1
			to = voters(right)[next%len(voters(right))]
		}
		if to != right.GetLeaderNode() {
			_, err = admin.TransferLeader(ctx, &adminpb.TransferLeaderRequest{
				RangeId: right.GetDescriptor_().GetRangeId(), ToNode: to,
			})
		}
		return err
	}
	wait.NoError(t, "another leader for "+key, func() error { return c.Admin(ctx, transfer) })
}

func voters(r *adminpb.RangeInfo) (nodes []uint64) {
	for _, replica := range r.GetDescriptor_().GetReplicas() {
		if replica.GetRole() == metapb.ReplicaRole_REPLICA_ROLE_VOTER {
			nodes = append(nodes, replica.GetNodeId())
		}
	}
	return nodes
}
