package placement

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/rangesearch"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

func TestOneCallSearchesAndReturnsABoundedNumberOfRanges(t *testing.T) {
	t.Parallel()
	const beyond = 7
	dc := newDenseCluster(t, denseNodes)
	dc.learn(dc.fullReports(MaxSearched + beyond))
	search := func(start []byte, query *adminpb.RangeSearch) *adminpb.ListRangesReply {
		return dc.d.List(&adminpb.ListRangesRequest{Start: start, Search: query})
	}

	first := search(nil, &adminpb.RangeSearch{})
	if tally := first.GetTally(); len(first.GetRanges()) > 0 || len(tally.GetSets()) != denseNodes ||
		rangesearch.Total(tally) != MaxSearched {
		t.Errorf("a tally has %d ranges and %v", len(first.GetRanges()), tally)
	}
	rest := search(first.GetTally().GetEnd(), &adminpb.RangeSearch{Limit: 50})
	listed := dc.d.List(&adminpb.ListRangesRequest{Start: first.GetTally().GetEnd()})
	if rest.Tally = nil; len(rest.GetRanges()) != beyond || !proto.Equal(rest, listed) {
		t.Errorf("the second page is %v, want %v", rest, listed)
	}
	all := search(nil, &adminpb.RangeSearch{Limit: 1 << 40})
	if n := len(all.GetRanges()); n != MaxList || all.GetTally().GetMatched() != MaxList {
		t.Errorf("a search with a high limit has %d of %d matches", n, all.GetTally().GetMatched())
	}
}
