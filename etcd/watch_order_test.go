package etcd

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
)

// shuffledTxn returns a transaction that puts some keys and deletes some prefixes, in random order
// and partly nested. It updates present, and returns the keys that change, in order.
func shuffledTxn(rnd *rand.Rand, present map[string]bool) (r *pb.TxnRequest, changed []string) {
	var groups [][]*pb.RequestOp
	for _, prefix := range []string{"a", "b", "c", "d"} {
		if rnd.IntN(3) == 0 {
			groups = append(groups, []*pb.RequestOp{{Request: &pb.RequestOp_RequestDeleteRange{
				RequestDeleteRange: &pb.DeleteRangeRequest{
					Key: []byte(prefix), RangeEnd: []byte{prefix[0] + 1},
				},
			}}})
			continue
		}
		for _, suffix := range orderedSuffixes() {
			if rnd.IntN(2) == 0 {
				groups = append(groups, []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{
					RequestPut: &pb.PutRequest{Key: []byte(prefix + suffix)},
				}}})
			}
		}
	}
	rnd.Shuffle(len(groups), func(i, j int) { groups[i], groups[j] = groups[j], groups[i] })
	r = &pb.TxnRequest{}
	for _, ops := range groups {
		if p := ops[0].GetRequestPut(); p != nil {
			present[string(p.Key)], changed = true, append(changed, string(p.Key))
		} else {
			for _, suffix := range orderedSuffixes() {
				if key := string(ops[0].GetRequestDeleteRange().Key) + suffix; present[key] {
					present[key], changed = false, append(changed, key)
				}
			}
		}
		if rnd.IntN(4) == 0 {
			nested := &pb.TxnRequest{Success: ops}
			ops = []*pb.RequestOp{{Request: &pb.RequestOp_RequestTxn{RequestTxn: nested}}}
		}
		r.Success = append(r.Success, ops...)
	}
	return r, changed
}

// orderedSuffixes makes keys that are prefixes of each other.
func orderedSuffixes() []string { return []string{"", "\x00", "x", "xx", "xy", "\xff"} }

func TestEventsArriveInTransactionOrder(t *testing.T) {
	t.Parallel()
	for _, prefix := range []string{"", "b", "cx"} {
		t.Run("prefix "+prefix, func(t *testing.T) {
			s, rnd := serve(t, newMemory()), rand.New(rand.NewPCG(1, 2))
			span := func(from int64) *pb.WatchCreateRequest {
				return &pb.WatchCreateRequest{
					Key: []byte(prefix), RangeEnd: []byte(prefix + "\xff\xff"), StartRevision: from,
				}
			}
			live := open(t, s)
			live.watch(t, span(0))
			present, want := map[string]bool{}, []string(nil)
			for range 25 {
				r, changed := shuffledTxn(rnd, present)
				resp, err := s.Txn(t.Context(), r)
				if err != nil {
					t.Fatal(err)
				}
				for _, key := range changed {
					if strings.HasPrefix(key, prefix) {
						want = append(want, fmt.Sprintf("%q@%d", key, resp.Header.Revision))
					}
				}
			}
			late := open(t, s)
			late.watch(t, span(2))
			for name, w := range map[string]*stream{"live": live, "from history": late} {
				var got []string
				for len(got) < len(want) {
					for _, e := range w.next(t).Events {
						got = append(got, fmt.Sprintf("%q@%d", e.Kv.Key, e.Kv.ModRevision))
					}
				}
				if !slices.Equal(got, want) {
					t.Errorf("%s:\n got %s\nwant %s", name, got, want)
				}
			}
		})
	}
}
