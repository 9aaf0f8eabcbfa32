package health

import (
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

func TestHeldHistoryNamesItsRangesAndListsTheOldestFirst(t *testing.T) {
	t.Parallel()
	var r Report
	r.addHeldHistory(&adminpb.StatusReply{HeldHistory: []*adminpb.HeldHistory{
		{AgeMillis: 1000}, {AgeMillis: 3000, FirstRange: 7, LastRange: 4},
		{AgeMillis: 2000, FirstRange: 5, LastRange: 5},
	}})
	for i, want := range []string{"in the ranges from r7 to r4", "in r5", "in all ranges"} {
		if got := r.HeldHistory[i].Summary(); !strings.HasSuffix(got, want) {
			t.Errorf("line %d is %q, want %q at its end", i, got, want)
		}
	}
}
