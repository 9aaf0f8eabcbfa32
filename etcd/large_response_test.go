package etcd

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
)

const keysBeyondAFrame = keyspace.MaxResponseBytes/(3<<20) + 1 // for fill

func TestResponsesLargerThanAFrameArriveWhole(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	s.cfg.Backend = framed{m, t}
	fill(t, s, keysBeyondAFrame)
	read, err := s.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{rangeOp(everyKey())}})
	if err != nil || len(read.Responses[0].GetResponseRange().Kvs) != keysBeyondAFrame {
		t.Fatalf("a range in a transaction: %v", err)
	}
	all := &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true}
	deleted, err := s.DeleteRange(t.Context(), all)
	if err != nil || len(deleted.PrevKvs) != keysBeyondAFrame ||
		deleted.Header.Revision != read.Header.Revision+1 {
		t.Fatalf("deleted %d keys at %v: %v", len(deleted.GetPrevKvs()), deleted.GetHeader(), err)
	}
	for i, previous := range deleted.PrevKvs {
		if string(previous.Key) != fmt.Sprint("k", i) || !bytes.Equal(previous.Value, make([]byte, 3<<20)) {
			t.Errorf("previous key %d is %q, with %d bytes", i, previous.Key, len(previous.Value))
		}
	}
}

func TestAWriteWhoseLargeResponseIsLostSaysThatItWasApplied(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	fill(t, s, keysBeyondAFrame)
	m.beforeQuery(func(context.Context, []byte) error {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.interp = keyspace.NewInterpreter(0, 0, nil) // that of another leader
		return nil
	})
	all := &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true}
	if _, err := s.DeleteRange(t.Context(), all); !strings.Contains(fmt.Sprint(err), "was applied") {
		t.Errorf("got %v", err)
	}
	if left, err := s.Range(t.Context(), everyKey()); err != nil || left.Count != 0 {
		t.Errorf("%d keys are left: %v", left.GetCount(), err)
	}
}

func TestACancelledCallDoesNotLeaveItsResponseWithTheLeader(t *testing.T) {
	t.Parallel()
	m := newMemory()
	m.interp = keyspace.NewInterpreter(0, keyspace.MaxResponseBytes+4<<20, nil) // it holds two responses
	s := serve(t, m)
	fill(t, s, keysBeyondAFrame)
	put := &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("w")}}
	txn := &pb.TxnRequest{Success: []*pb.RequestOp{rangeOp(everyKey()), {Request: put}}}
	for range 2 {
		ctx, cancel := context.WithCancel(t.Context())
		m.beforeQuery(func(query context.Context, _ []byte) error {
			cancel()
			return query.Err()
		})
		_, _ = s.Txn(ctx, txn) // its client has gone
	}
	if _, err := s.Txn(t.Context(), txn); err != nil {
		t.Error(err)
	}
}
