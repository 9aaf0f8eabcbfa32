package recovercmd

import (
	"bytes"
	"fmt"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestLeaderlessRangesAreListedOnceWhetherOrNotTheNodePages(t *testing.T) {
	const kept, other = 1, 2
	key := func(i uint64) []byte { return fmt.Appendf(nil, "%06d", i) }
	for _, count := range []uint64{0, 1, leaderlessPageSize, 2*leaderlessPageSize + 1} {
		var want []uint64
		for id := range count {
			want = append(want, id+1)
		}
		for _, pages := range []bool{true, false} {
			got, err := pageLeaderless(kept, func(r *adminpb.CopiesRequest) (*adminpb.CopiesReply, error) {
				reply := &adminpb.CopiesReply{Copies: []*adminpb.RangeCopy{{NodeId: other, Error: "down"}}}
				for _, id := range want {
					if pages && (bytes.Compare(key(id), r.Start) < 0 || len(reply.Copies) > int(r.Limit)) {
						continue
					}
					d := &metapb.RangeDescriptor{RangeId: id, Start: key(id), End: key(id + 1)}
					reply.Copies = append(reply.Copies,
						&adminpb.RangeCopy{NodeId: kept, Range: &adminpb.RangeInfo{Descriptor_: d}})
				}
				slices.Reverse(reply.Copies)
				return reply, nil
			})
			if err != nil || !slices.Equal(got, want) {
				t.Errorf("%d ranges, paging %v: listed %d, %v", count, pages, len(got), err)
			}
		}
	}
}
