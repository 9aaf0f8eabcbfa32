package etcd

import (
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func rangeOp(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

// writeOp returns a put of a key, or its deletion.
func writeOp(key []byte, deletes bool) *pb.RequestOp {
	if deletes {
		return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
			RequestDeleteRange: &pb.DeleteRangeRequest{Key: key},
		}}
	}
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
		RequestPut: &pb.PutRequest{Key: key, Value: key},
	}}
}

// A range request at the end of a transaction returns the same result as the same request sent
// right after the transaction, regardless of what the transaction wrote.
func TestARangeIsTheSameWithinATransaction(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	random := rand.New(rand.NewPCG(3, 4))
	key := func(i int) []byte { return fmt.Appendf(nil, "k%02d", i) }
	for range 500 {
		txn := &pb.TxnRequest{}
		for _, i := range random.Perm(20)[:random.IntN(4)] {
			txn.Success = append(txn.Success, writeOp(key(i), random.IntN(3) == 0))
		}
		r := &pb.RangeRequest{
			Key: key(random.IntN(10)), Limit: random.Int64N(8),
			RangeEnd: [][]byte{nil, {0}, key(random.IntN(20))}[random.IntN(3)],
			KeysOnly: random.IntN(3) == 0, CountOnly: random.IntN(5) == 0,
			SortOrder:  pb.RangeRequest_SortOrder(random.IntN(3)),
			SortTarget: pb.RangeRequest_SortTarget(random.IntN(5)),
		}
		if random.IntN(4) == 0 {
			r.MinModRevision = random.Int64N(300)
		}
		txn.Success = append(txn.Success, rangeOp(r))
		resp, err := s.Txn(t.Context(), txn)
		if err != nil {
			t.Fatal(err)
		}
		got := resp.Responses[len(resp.Responses)-1].GetResponseRange()
		want, err := s.Range(t.Context(), r)
		if err != nil {
			t.Fatal(err)
		}
		if got.Header, want.Header = nil, nil; !proto.Equal(got, want) {
			t.Fatalf("%v\nin the transaction: %v\nstandalone: %v", txn, got, want)
		}
		// With a sort order, a limit returns a prefix of the unlimited result.
		if limit := int(r.Limit); r.SortOrder != pb.RangeRequest_NONE && limit > 0 {
			r.Limit = 0
			if want, err = s.Range(t.Context(), r); err != nil {
				t.Fatal(err)
			}
			want.Header, want.More = nil, len(want.Kvs) > limit
			want.Kvs = want.Kvs[:min(limit, len(want.Kvs))]
			if !proto.Equal(got, want) {
				t.Fatalf("%v with a limit of %d\ngot %v\nwithout the limit: %v", r, limit, got, want)
			}
		}
	}
}

// A keyspace may be larger than the node's memory.
func TestTxnReadsAreBoundedByResponseLimit(t *testing.T) {
	t.Parallel()
	m := newMemory()
	m.interp.LargeResponses = nil // lowers the limit, and a refused request runs twice
	s := serve(t, m)
	const keys = 12 // 3 MB each
	fill(t, s, keys)
	for _, c := range []struct {
		limit int64
		count bool
		most  int
	}{{limit: 2, most: 3}, {count: true, most: 1}, {most: 2 * keyspace.MaxResponseBytes / (3 << 20)}} {
		r := everyKey()
		r.Limit, r.CountOnly = c.limit, c.count
		m.scanned = 0
		resp, err := s.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{rangeOp(r)}})
		if refused := c.limit == 0 && !c.count; refused != (err != nil) ||
			!refused && resp.Responses[0].GetResponseRange().Count != keys {
			t.Fatalf("%v: %v", r, err)
		}
		if values := m.scanned / (3 << 20); values > c.most {
			t.Errorf("%v has read %d values", r, values)
		}
	}
	// The limit applies to the whole transaction.
	some := rangeOp(&pb.RangeRequest{Key: []byte("k2"), RangeEnd: []byte("k6")})
	m.scanned = 0
	_, err := s.Txn(t.Context(), &pb.TxnRequest{Success: slices.Repeat([]*pb.RequestOp{some}, 128)})
	// Each of the two runs stops at the first value beyond the limit.
	const valuesPerRun = keyspace.MaxResponseBytes/(3<<20) + 1
	if !errors.Is(err, rpctypes.ErrGRPCRequestTooLarge) || m.scanned/(3<<20) > 2*valuesPerRun {
		t.Errorf("%d bytes were read: %v", m.scanned, err)
	}
}

// leaderOf is a backend that records verbs.
type leaderOf struct {
	*memory
	verbs []kv.Verb
}

func (l *leaderOf) Do(ctx context.Context, r *kv.Request) (*kv.Response, error) {
	l.verbs = append(l.verbs, r.Verb)
	return l.memory.Do(ctx, r)
}

// A read-only transaction that scans must run as a query: as a procedure it would run exclusively,
// and block all writes to its keyspace.
func TestReadOnlyScanTxnRunsAsQuery(t *testing.T) {
	t.Parallel()
	l := &leaderOf{memory: newMemory()}
	s := New(Config{Backend: l, Self: 7})
	last := put(t, s, "k")
	l.verbs = nil
	resp, err := s.Txn(t.Context(), &pb.TxnRequest{Success: []*pb.RequestOp{rangeOp(everyKey())}})
	if err != nil || resp.Header.Revision != last || resp.Header.MemberId != 7 ||
		len(resp.Responses[0].GetResponseRange().Kvs) != 1 {
		t.Fatal(resp, err)
	}
	if len(l.verbs) != 1 || l.verbs[0] != kv.VerbAsk {
		t.Errorf("it ran as %v", l.verbs)
	}
}

// oneKeepAlive is a stream that ends after its first request.
type oneKeepAlive struct {
	grpc.ServerStream
	ctx      context.Context
	id       int64
	got      *pb.LeaseKeepAliveResponse
	received bool // Recv and Send run on different goroutines
}

func (o *oneKeepAlive) Context() context.Context { return o.ctx }

func (o *oneKeepAlive) Recv() (*pb.LeaseKeepAliveRequest, error) {
	if o.received {
		return nil, io.EOF
	}
	o.received = true
	return &pb.LeaseKeepAliveRequest{ID: o.id}, nil
}

func (o *oneKeepAlive) Send(r *pb.LeaseKeepAliveResponse) error {
	o.got = r
	return nil
}

func TestRequestsBeyondTheLimitAreRefused(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	get := &pb.RangeRequest{Key: []byte("k")}
	lease, err := s.LeaseGrant(t.Context(), &pb.LeaseGrantRequest{TTL: 60})
	if err != nil {
		t.Fatal(err)
	}
	s.port.Calls.Add("", maxRequests)
	alive := &oneKeepAlive{ctx: t.Context(), id: lease.ID}
	if err := s.LeaseKeepAlive(alive); err != nil || alive.got.GetTTL() != 60 {
		t.Errorf("a keep-alive beyond the limit: %v, %v", alive.got, err)
	}
	if _, err := s.Range(t.Context(), get); !errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests) {
		t.Errorf("beyond the limit: %v", err)
	}
	s.port.Calls.Add("", -1)
	if _, err := s.Range(t.Context(), get); err != nil {
		t.Errorf("below the limit: %v", err)
	}
}
