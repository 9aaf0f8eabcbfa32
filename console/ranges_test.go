package console

import (
	"context"
	"fmt"
	"net/http/httptest"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/rangesearch"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"

	"github.com/flotilla-kv/flotilla/client"
)

func TestRangesAreFilteredSortedAndPaged(t *testing.T) {
	list := &adminpb.ListRangesReply{}
	add := func(start, end []byte) {
		id := uint64(len(list.Ranges) + 2)
		list.Ranges = append(list.Ranges, &adminpb.RangeInfo{
			LeaderNode: 1, WritesPerSecond: float64(id), Descriptor_: &metapb.RangeDescriptor{
				RangeId: id, Start: start, End: end, Replicas: []*metapb.Replica{{NodeId: 1 + id%2}},
			},
		})
	}
	for i := range 1000 { // r2 to r1001
		head := kv.KeyspaceHead(fmt.Sprintf("ks-%03d", i))
		add(head, kv.KeyspaceEnd(head))
	}
	for i := range 10000 { // r1002 to r11001
		add(kv.UserKey(nil, fmt.Appendf(nil, "k%05d", i)), kv.UserKey(nil, fmt.Appendf(nil, "k%05d", i+1)))
	}
	s := New(Config{Client: &client.Client{}})
	s.ranges.fetch = func(_ context.Context, query *adminpb.RangeSearch) (*foundRanges, error) {
		search := rangesearch.New(query)
		search.Merge(list)
		return &foundRanges{reply: search.Reply()}, nil
	}
	for query, want := range map[string][2]int{ // matches, and the first one's ID
		"":                            {11000, 2},
		"offset=999999":               {11000, 10952},
		"offset=475":                  {11000, 477},
		"sort=writes":                 {11000, 11001},
		"sort=writes&reverse=1":       {11000, 2},
		"sort=id&reverse=1":           {11000, 11001},
		"node=2":                      {5500, 3},
		"q=r77":                       {1, 77},
		"q=ks-01":                     {10, 12},
		"q=k00007/x":                  {1, 1009},
		"key=6b3030303037":            {1, 1009},
		"keyspace=ks-001&last=ks-003": {3, 3},
	} {
		reply, err := s.listRanges(httptest.NewRequest("GET", "/api/ranges?"+query, nil))
		if err != nil {
			t.Fatal(err)
		}
		page := reply.(*rangePage)
		got := [2]int{page.Matched, int(page.Ranges[0].ID)}
		if n := page.Nodes; page.Total != 11000 || *n[1] != (nodeCounts{Replicas: 5500, Leaders: 5500}) {
			t.Errorf("%q: got %d ranges in total, and %+v on n1", query, page.Total, n[1])
		}
		if got != want || len(page.Ranges) != min(want[0], rangesInPage) {
			t.Errorf("%q: got %v in %d rows, want %v", query, got, len(page.Ranges), want)
		}
	}
}

func TestDormantRangesHaveNoLeader(t *testing.T) {
	list := &adminpb.ListRangesReply{}
	for i, r := range []*adminpb.RangeInfo{{LeaderNode: 1}, {LeaderNode: 1, Dormant: true}, {Dormant: true}} {
		r.Descriptor_ = &metapb.RangeDescriptor{
			RangeId: uint64(i + 2), Replicas: []*metapb.Replica{{NodeId: 1}},
			Start: []byte{kv.UserPrefix, byte(i)}, End: []byte{kv.UserPrefix, byte(i + 1)},
		}
		list.Ranges = append(list.Ranges, r)
	}
	s := New(Config{Client: &client.Client{}})
	s.ranges.fetch = func(_ context.Context, query *adminpb.RangeSearch) (*foundRanges, error) {
		search := rangesearch.New(query)
		search.Merge(list)
		return &foundRanges{reply: search.Reply()}, nil
	}
	for query, want := range map[string]string{ // ID, leader, dormant, unavailable
		"":           "[2 1 false false][3 0 true false][4 0 true true]",
		"problems=1": "[4 0 true true]",
	} {
		reply, err := s.listRanges(httptest.NewRequest("GET", "/api/ranges?"+query, nil))
		if err != nil {
			t.Fatal(err)
		}
		page, got := reply.(*rangePage), ""
		for _, r := range page.Ranges {
			got += fmt.Sprint([]any{r.ID, r.Leader, r.Dormant, r.Unavailable})
		}
		if got != want || *page.Nodes[1] != (nodeCounts{Replicas: 3, Leaders: 1}) {
			t.Errorf("%q: got %s and %+v, want %s", query, got, page.Nodes[1], want)
		}
	}
}
