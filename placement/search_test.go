package placement

import (
	"fmt"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/rangesearch"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestOneCallSearchesAndReturnsABoundedNumberOfRanges(t *testing.T) {
	t.Parallel()
	const beyond = 7
	dc := newDenseCluster(t, denseNodes)
	dc.learn(dc.fullReports(MaxSearched + beyond))
	search := func(start []byte, query *adminpb.RangeSearch) *adminpb.ListRangesReply {
		return dc.d.List(&adminpb.ListRangesRequest{Start: start, Search: query})
	}

	first := search([]byte{kv.SystemPrefix}, &adminpb.RangeSearch{})
	if tally := first.GetTally(); len(first.GetRanges()) > 0 || len(tally.GetSets()) != denseNodes ||
		rangesearch.Total(tally) != MaxSearched {
		t.Errorf("a tally has %d ranges and %v", len(first.GetRanges()), tally)
	}
	if all := search(nil, &adminpb.RangeSearch{}); rangesearch.Total(all.GetTally()) != MaxSearched+beyond {
		t.Errorf("the tally of all ranges is not complete in one call: %v", all)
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

func TestATallyFromReplicaSetsMatchesASearchOfEachRange(t *testing.T) {
	t.Parallel()
	// A tally with a start key visits the ranges.
	tally := func(d *Driver, start []byte) string {
		got := d.List(&adminpb.ListRangesRequest{Start: start, Search: &adminpb.RangeSearch{}}).GetTally()
		counts := map[string]uint64{}
		for _, set := range got.GetSets() {
			var replicas []string
			for _, p := range set.GetReplicas() {
				replicas = append(replicas, fmt.Sprint(p.GetNodeId(), p.GetRole()))
			}
			slices.Sort(replicas)
			counts[fmt.Sprint(replicas, set.GetLeaderNode())] += set.GetRanges()
		}
		return fmt.Sprint(got.GetMatched(), got.GetStart(), got.GetEnd(), got.GetGapEnd(), counts)
	}
	for seed := range uint64(4) {
		m := &setModel{lab: newLab(t, seed, modelNodes), down: map[ids.NodeID]bool{},
			unchecked: map[ids.RangeID]bool{}}
		d, fromSets := &Driver{cluster: m.c}, 0
		for range 1000 {
			m.event()
			if m.compare(); seed%2 == 1 {
				m.dormantEvent()
			}
			if got, want := tally(d, nil), tally(d, []byte{1}); got != want {
				t.Fatalf("the tally is %s, want %s", got, want)
			}
			fromSets += boolToInt(m.c.tallyAll(nil, []byte{0xff}, &adminpb.RangeSearch{}) != nil)
		}
		if fromSets == 0 {
			t.Errorf("seed %d: no tally came from the sets", seed)
		}
	}
}
