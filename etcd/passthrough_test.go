package etcd

import (
	"bytes"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"
)

// A response that is passed through has the same encoding and errors as one that is decoded.
func TestPassthroughChangesNoResponse(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	s.cfg.Cluster, s.cfg.Self = 7, 8
	put(t, s, "a")
	put(t, s, "b")
	same := func(r proto.Message, got proto.Message, gotErr error, want proto.Message, wantErr error) {
		t.Helper()
		gotBytes, _ := proto.Marshal(got)
		wantBytes, _ := proto.Marshal(want)
		if gotErr != wantErr || !bytes.Equal(gotBytes, wantBytes) {
			t.Errorf("%v: got %v, %v, want %v, %v", r, got, gotErr, want, wantErr)
		}
	}
	for _, r := range []*pb.RangeRequest{
		{Key: []byte("a")}, {Key: []byte("missing")}, {Key: []byte("a"), Revision: 100}, {},
		{Key: []byte("a"), Limit: -1}, {Key: []byte("a"), MinModRevision: 100},
		{Key: []byte("a"), RangeEnd: []byte("z"), Limit: 1},
	} {
		txn := &pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestRange{RequestRange: proto.CloneOf(r)}},
		}}
		gotTxn, gotErr := passthroughKV{s}.Txn(t.Context(), txn)
		wantTxn, wantErr := s.Txn(t.Context(), txn)
		same(txn, gotTxn, gotErr, wantTxn, wantErr)
		if len(gotTxn.GetResponses()) > 0 {
			t.Errorf("%v: the response was decoded", txn)
		}
		got, gotErr := passthroughKV{s}.Range(t.Context(), proto.CloneOf(r))
		want, wantErr := s.Range(t.Context(), r)
		same(r, got, gotErr, want, wantErr)
	}
}
