package bubble

import (
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// Without this service, the rollout check would silently fall back to a call per range.
func TestANodeGivesTheAppliedIndexesOfManyRangesInOneCall(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		site := w.Site("a", 1)
		if _, err := site.Client().Put(t.Context(), []byte("k"), nil); err != nil {
			t.Fatal(err)
		}
		node := adminpb.NewRolloutClient(w.Clients.GRPC(site.IPs()[0] + NativePort))
		reply, err := node.Applied(t.Context(), &adminpb.AppliedRequest{RangeIds: []uint64{99, 2}})
		if err != nil {
			t.Fatal(err)
		}
		if index, leads := reply.GetIndexes(), reply.GetLeads(); index[0] != 0 || leads[0] ||
			index[1] == 0 || !leads[1] {
			t.Errorf("got %v for a missing range and for a leader", reply)
		}
	})
}
