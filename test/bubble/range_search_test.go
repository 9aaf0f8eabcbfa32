package bubble

import (
	"testing"

	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// A node of release 0.6.0 forwards a search without authorizing it, so its answer must have no tally.
func TestEveryNodeSearchesRangesUnlessAnOlderOneHasForwardedTheCall(t *testing.T) {
	Run(t, func(t *testing.T, w *World) {
		site := w.Site("a", 3)
		request := &adminpb.ListRangesRequest{Search: &adminpb.RangeSearch{}}
		forwarded, plainLists := metadata.AppendToOutgoingContext(t.Context(), "flotilla-hop", "1"), 0
		for _, ip := range site.IPs() {
			node := adminpb.NewAdminClient(w.Clients.GRPC(ip + NativePort))
			reply, err := node.ListRanges(t.Context(), request)
			if err != nil || len(reply.GetRanges()) > 0 || reply.GetTally().GetMatched() == 0 {
				t.Errorf("%s: got %v, %v", ip, reply, err)
			}
			// Only the driver's node answers a forwarded call.
			if reply, _ := node.ListRanges(forwarded, request); reply.GetTally() != nil {
				t.Errorf("%s: a forwarded call got %v", ip, reply)
			} else if len(reply.GetRanges()) > 0 {
				plainLists++
			}
		}
		if plainLists != 1 {
			t.Errorf("%d nodes have answered a forwarded call with a list, want 1", plainLists)
		}
	})
}
