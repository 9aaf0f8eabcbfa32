package health

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/rangesearch"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// pagedDriver takes most of ListTimeout for each page of ten ranges.
type pagedDriver struct {
	adminpb.AdminClient
	ranges []*adminpb.RangeInfo
	old    bool // it ignores searches
	sent   int  // ranges
}

func (d *pagedDriver) ListRanges(
	ctx context.Context, r *adminpb.ListRangesRequest, _ ...grpc.CallOption,
) (*adminpb.ListRangesReply, error) {
	time.Sleep(ListTimeout * 3 / 4)
	page := &adminpb.ListRangesReply{}
	for _, info := range d.ranges {
		if len(page.Ranges) < 10 && bytes.Compare(info.GetDescriptor_().GetEnd(), r.GetStart()) > 0 {
			page.Ranges = append(page.Ranges, info)
		}
	}
	if !d.old {
		search := rangesearch.New(r.GetSearch())
		search.Merge(page)
		page = search.Reply()
	}
	d.sent += len(page.GetRanges())
	return page, ctx.Err()
}

// fortyRanges begins with the system range. Every fourth range has voters on n2, n3 and n4, and the
// others on n1, n2 and n3.
func fortyRanges() (all []*adminpb.RangeInfo) {
	bounds := [][]byte{{kv.SystemPrefix}, {kv.UserPrefix}}
	for i := range uint16(38) {
		bounds = append(bounds, binary.BigEndian.AppendUint16([]byte{kv.UserPrefix}, i))
	}
	for i, end := range append(bounds[1:], []byte{kv.EndPrefix}) {
		d := &metapb.RangeDescriptor{RangeId: uint64(i + 1), Start: bounds[i], End: end}
		for n := range 3 {
			node := uint64(1 + n + i%4/3)
			voter := &metapb.Replica{NodeId: node, Role: metapb.ReplicaRole_REPLICA_ROLE_VOTER}
			d.Replicas = append(d.Replicas, voter)
		}
		all = append(all, &adminpb.RangeInfo{Descriptor_: d})
	}
	return all
}

func TestAvailabilityCountsAllPagesByReplicaSet(t *testing.T) {
	status := &adminpb.StatusReply{Ranges: 40}
	for n := uint64(1); n <= 4; n++ {
		node := &adminpb.NodeStatus{Node: &metapb.NodeDescriptor{NodeId: n}, Live: n <= 2}
		status.Nodes = append(status.Nodes, node)
	}
	for missing, want := range map[int]availability{
		-1: {lost: 10},
		0:  {lost: 10}, // the driver has answered, so the system range is available
		1:  {lost: 10, gap: true},
		5:  {lost: 10, gap: true},
		10: {lost: 10, gap: true}, // between two pages
		39: {lost: 9, gap: true},
	} {
		for _, old := range []bool{false, true} {
			t.Run(fmt.Sprint("missing=", missing, ",old=", old), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					driver := &pagedDriver{ranges: fortyRanges(), old: old}
					if missing >= 0 {
						driver.ranges = slices.Delete(driver.ranges, missing, missing+1)
					}
					if got := checkAvailability(t.Context(), driver, status, ListTimeout); got != want {
						t.Errorf("got %+v, want %+v", got, want)
					}
					if !old && driver.sent > 0 {
						t.Errorf("the driver sent %d ranges", driver.sent)
					}
				})
			})
		}
	}
}
