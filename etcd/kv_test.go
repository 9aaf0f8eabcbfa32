package etcd

import (
	"context"
	"errors"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
)

// fill writes 3 MB values, so that a page holds one key.
func fill(t *testing.T, s *Server, keys int) {
	t.Helper()
	for i := range keys {
		r := &pb.PutRequest{Key: fmt.Append(nil, "k", i), Value: make([]byte, 3<<20)}
		// The value exceeds the client request size limit.
		if err := s.execute(t.Context(), r, &pb.PutResponse{}, 0); err != nil {
			t.Fatal(err)
		}
	}
}

// everyKey returns a new request each time, because the server may modify it.
func everyKey() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}} }

// A large range is read in pages. A read of the latest revision succeeds despite concurrent
// compactions.
func TestRangeIsConsistentDuringCompactions(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	fill(t, s, 5)
	m.beforeQuery(func(_ context.Context, request []byte) error {
		if request[0] != keyspace.Encode(everyKey())[0] {
			return nil
		}
		last := put(t, s, "k1")
		_, err := s.Compact(t.Context(), &pb.CompactionRequest{Revision: last})
		return err
	})
	r, err := s.Range(t.Context(), everyKey())
	if err != nil || len(r.Kvs) != 5 || r.Count != 5 || r.Header.Revision != 7 {
		t.Fatalf("%d keys at revision %d, %v", len(r.GetKvs()), r.GetHeader().GetRevision(), err)
	}
	for i, kv := range r.Kvs {
		if i != 1 && len(kv.Value) != 3<<20 || kv.ModRevision > r.Header.Revision {
			t.Errorf("%s has revision %d and %d bytes", kv.Key, kv.ModRevision, len(kv.Value))
		}
	}
}

func TestOmittedValuesDoNotFillAPage(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	fill(t, s, 3)
	all := everyKey()
	all.KeysOnly = true
	page := &pb.RangeResponse{}
	if err := s.query(t.Context(), all, page, false); err != nil || len(page.Kvs) != 3 {
		t.Errorf("the first page is %v, %v", page, err)
	}
}

// A request whose response would exceed the limit is rejected without effect.
func TestTxnWithOversizedResponseHasNoEffect(t *testing.T) {
	t.Parallel()
	m := newMemory()
	m.interp.LargeResponses = nil // lowers the limit
	s := serve(t, m)
	fill(t, s, keyspace.MaxResponseBytes/(3<<20)+1)
	for name, call := range map[string]func() error{
		"delete": func() error {
			_, err := s.DeleteRange(t.Context(), &pb.DeleteRangeRequest{
				Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true,
			})
			return err
		},
		"txn": func() error {
			_, err := s.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{
				{Request: &pb.RequestOp_RequestRange{RequestRange: everyKey()}},
			}})
			return err
		},
	} {
		if err := call(); !errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) {
			t.Errorf("%s: %v", name, err)
		}
	}
	r, err := s.Range(t.Context(), &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})
	if err != nil || r.Count != keyspace.MaxResponseBytes/(3<<20)+1 {
		t.Errorf("%v, %v", r, err)
	}
}
