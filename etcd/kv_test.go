package etcd

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
)

// fill writes keys of 3 MB each, of which an answer has one.
func fill(t *testing.T, s *Server, keys int) {
	t.Helper()
	for i := range keys {
		r := &pb.PutRequest{Key: fmt.Append(nil, "k", i), Value: make([]byte, 3<<20)}
		// More than a client may send at once.
		if err := s.run(t.Context(), r, &pb.PutResponse{}, 0); err != nil {
			t.Fatal(err)
		}
	}
}

// everyKey is made anew for each call, since a server may change the request that it is given.
func everyKey() *pb.RangeRequest { return &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}} }

// A large range is read in parts. Who asks for the present gets it, whatever others do meanwhile.
func TestARangeIsOfOneMomentAlsoBesideCompactions(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	fill(t, s, 5)
	m.held = func(_ context.Context, question []byte) error {
		if question[0] != keyspace.Encode(everyKey())[0] {
			return nil
		}
		last := put(t, s, "k1")
		_, err := s.Compact(t.Context(), &pb.CompactionRequest{Revision: last})
		return err
	}
	r, err := s.Range(t.Context(), everyKey())
	if err != nil || len(r.Kvs) != 5 || r.Count != 5 || r.Header.Revision != 7 {
		t.Fatalf("%d keys at revision %d, %v", len(r.GetKvs()), r.GetHeader().GetRevision(), err)
	}
	for i, kv := range r.Kvs {
		if i != 1 && len(kv.Value) != 3<<20 || kv.ModRevision > r.Header.Revision {
			t.Errorf("%s is of revision %d, with %d bytes", kv.Key, kv.ModRevision, len(kv.Value))
		}
	}
}

// The answer of a transaction comes whole, through any node. One that is too large for that is
// refused before anything is done.
func TestATransactionWithTooLargeAnAnswerDoesNothing(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	fill(t, s, keyspace.MostAnswer/(3<<20)+1)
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
	if err != nil || r.Count != keyspace.MostAnswer/(3<<20)+1 {
		t.Errorf("%v, %v", r, err)
	}
}

// Clients go on with the addresses of the members that they are told, and must stay in their
// keyspace.
func TestTheMembersAreThoseOfTheKeyspace(t *testing.T) {
	t.Parallel()
	s, own := serve(t, newMemory()), serve(t, newMemory())
	own.cfg.Keyspace = "orders"
	for _, c := range []struct {
		s    *Server
		host string
		want string
	}{
		{s, "10.0.0.1:2379", "[http://10.0.0.1:2379] [http://10.0.0.2:2379] []"},
		{s, "orders.keyspace:2379", "[http://orders.keyspace:2379] [http://orders.keyspace:2379] []"},
		{own, "10.0.0.1:2380", "[http://10.0.0.1:2380] [http://10.0.0.2:2380] []"},
	} {
		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(":authority", c.host))
		r, err := c.s.MemberList(ctx, &pb.MemberListRequest{})
		if err != nil {
			t.Fatal(err)
		}
		got := fmt.Sprint(r.Members[0].ClientURLs, " ", r.Members[1].ClientURLs, " ", r.Members[2].ClientURLs)
		if got != c.want {
			t.Errorf("by way of %s the members are %s", c.host, got)
		}
	}
	s.cfg.TLS = &tls.Config{MinVersion: tls.VersionTLS13}
	r, err := s.MemberList(t.Context(), &pb.MemberListRequest{})
	if err != nil || r.Members[0].ClientURLs[0] != "https://10.0.0.1:2379" {
		t.Errorf("with certificates: %v, %v", r, err)
	}
}
