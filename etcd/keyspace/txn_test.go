package keyspace

import (
	"fmt"
	"maps"
	"runtime"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

func putOp(r *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
}

func rangeOp(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

func TestRangesSeeEarlierWritesOfTheirTxn(t *testing.T) {
	t.Parallel()
	h := newHarness(t, 1)
	for range 200 {
		next, r, want := maps.Clone(h.current()), &pb.TxnRequest{}, []*pb.RangeResponse{}
		for i := range 6 {
			if i == 0 || h.rnd.IntN(2) == 0 {
				put := &pb.PutRequest{Key: h.key(), Value: h.key()}
				next.put(put, h.revision()+1)
				r.Success = append(r.Success, putOp(put))
			} else {
				del := &pb.DeleteRangeRequest{Key: h.key(), RangeEnd: h.key()}
				for _, e := range next.span(del.Key, del.RangeEnd) {
					delete(next, string(e.Key))
				}
				r.Success = append(r.Success, &pb.RequestOp{
					Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: del},
				})
			}
			read := &pb.RangeRequest{Key: h.key(), RangeEnd: h.key(), Limit: 1 + h.rnd.Int64N(3)}
			all := next.span(read.Key, read.RangeEnd)
			n := int64(len(all))
			r.Success, want = append(r.Success, rangeOp(read)), append(want, &pb.RangeResponse{
				Header: &pb.ResponseHeader{Revision: h.revision() + 1},
				Kvs:    all[:min(n, read.Limit)], Count: n, More: n > read.Limit,
			})
		}
		resp := &pb.TxnResponse{}
		h.expect(h.execute(r, resp), nil)
		for i := range want {
			h.equal(resp.Responses[2*i+1].GetResponseRange(), want[i])
		}
		h.states = append(h.states, next)
	}
}

// The cost is measured in allocated bytes, so the test must not run in parallel with others.
func TestTxnCostIsLinearInItsOperations(t *testing.T) {
	costPerOp := func(ops int) uint64 {
		h, r := newHarness(t, 1), &pb.TxnRequest{}
		for i := range ops / 2 {
			r.Success = append(r.Success, putOp(&pb.PutRequest{Key: fmt.Append(nil, i)}),
				rangeOp(&pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, Limit: 1}))
		}
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		h.expect(h.execute(r, &pb.TxnResponse{}), nil)
		runtime.ReadMemStats(&after)
		return (after.TotalAlloc - before.TotalAlloc) / uint64(ops)
	}
	if small, large := costPerOp(256), costPerOp(4096); large > 2*small {
		t.Errorf("an operation allocates %d bytes in a small transaction, and %d in a large one", small, large)
	}
}
