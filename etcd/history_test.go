package etcd

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

func do[Request, Response any](
	t *testing.T, call func(context.Context, Request) (Response, error), r Request,
) Response {
	t.Helper()
	resp, err := call(t.Context(), r)
	if err != nil {
		t.Fatal(err)
	}
	return resp
}

// A cache that resumes at the compaction revision must receive all events of that revision, even if
// later requests changed no key.
func TestAWatchFromTheCompactedRevisionGetsItsDeletions(t *testing.T) {
	t.Parallel()
	for grants := range 12 {
		s := serve(t, newMemory())
		put(t, s, "b")
		at := do(t, s.Txn, &pb.TxnRequest{Success: []*pb.RequestOp{
			{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: []byte("a")}}},
			{Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: &pb.DeleteRangeRequest{
				Key: []byte("b"),
			}}},
		}}).Header.Revision
		for range grants {
			do(t, s.LeaseGrant, &pb.LeaseGrantRequest{TTL: 100})
		}
		want := "PUT a 3, DELETE b 3, "
		if grants%2 == 1 {
			put(t, s, "c")
			want += "PUT c 4, "
		}
		do(t, s.Compact, &pb.CompactionRequest{Revision: at})
		c, got := open(t, s), ""
		c.watch(t, &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: at})
		for _, e := range c.next(t).Events {
			got += fmt.Sprintf("%s %s %d, ", e.Type, e.Kv.Key, e.Kv.ModRevision)
		}
		if got != want {
			t.Errorf("after %d grants: %s", grants, got)
		}
	}
}

// framed is a backend that fails the test if a response would not fit into a frame between nodes.
type framed struct {
	*memory
	t *testing.T
}

func (f framed) Do(ctx context.Context, r *kv.Request) (*kv.Response, error) {
	resp, err := f.memory.Do(ctx, r)
	if err == nil && len(resp.Value) > keyspace.MaxResponseBytes {
		f.t.Errorf("a response has %d bytes", len(resp.Value))
	}
	return resp, err
}

// Previous values can be far larger than the events.
func TestLargePreviousValuesAreDelivered(t *testing.T) {
	t.Parallel()
	const keys = 12
	for _, together := range []bool{true, false} {
		m := newMemory()
		s := serve(t, m)
		s.cfg.Backend = framed{m, t}
		fill(t, s, keys)
		live, one, late := open(t, s), open(t, s), open(t, s)
		every := &pb.WatchCreateRequest{
			Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true, StartRevision: keys + 2,
		}
		live.watch(t, every)
		one.watch(t, &pb.WatchCreateRequest{Key: []byte("k3"), PrevKv: true})
		if together {
			do(t, s.DeleteRange, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
		}
		for i := range keys {
			do(t, s.DeleteRange, &pb.DeleteRangeRequest{Key: fmt.Append(nil, "k", i)})
		}
		late.watch(t, every)
		for c, left := range map[*stream]int{live: keys, one: 1, late: keys} {
			for left > 0 {
				r := c.next(t)
				if left -= len(r.Events); r.Canceled || together && left > 0 {
					t.Fatalf("%d events are missing: %s", left, r.CancelReason)
				}
				for _, e := range r.Events {
					if len(e.PrevKv.GetValue()) != 3<<20 || string(e.PrevKv.Key) != string(e.Kv.Key) {
						t.Errorf("%s has a previous value of %d bytes", e.Kv.Key, len(e.PrevKv.GetValue()))
					}
				}
				last := r.Events[len(r.Events)-1].Kv.ModRevision
				if left > 0 && (r.Header.Revision != last || !together && proto.Size(r) > 8<<20) {
					t.Errorf("a response of %d bytes up to revision %d has header revision %d", proto.Size(r), last, r.Header.Revision)
				}
			}
		}
	}
}

func TestOversizedResponseIsRejectedWithReason(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	s.cfg.Backend = oldLeader{m} // a real leader would not send values this large with the changes
	s.maxResponseBytes = 8 << 20
	fill(t, s, 4)
	for order := range pb.RangeRequest_SortOrder_name {
		r := everyKey()
		r.SortOrder = pb.RangeRequest_SortOrder(order)
		if _, err := s.Range(t.Context(), r); !strings.Contains(fmt.Sprint(err), "limit") {
			t.Errorf("a range in order %s: %v", r.SortOrder, err)
		}
	}
	c := open(t, s)
	c.watch(t, &pb.WatchCreateRequest{Key: []byte{0}, RangeEnd: []byte{0}, PrevKv: true})
	do(t, s.DeleteRange, &pb.DeleteRangeRequest{Key: []byte{0}, RangeEnd: []byte{0}})
	if r := c.next(t); !r.Canceled || !strings.Contains(r.CancelReason, "prev_kv") {
		t.Errorf("a watch gets %d events, and %q", len(r.Events), r.CancelReason)
	}
}

// After its queue is dropped, a watcher must not resume at its last event, which may have been
// compacted, nor skip anything unsent.
func TestWatcherResumesAtFirstMissingRevision(t *testing.T) {
	t.Parallel()
	overflow := func(b *watchMux) {
		for range 2 {
			b.broadcast(&revisionEvents{
				revision: b.revision + 1, size: maxQueueBytes,
				events: []*mvccpb.Event{{Kv: &mvccpb.KeyValue{Key: []byte("k")}}},
			})
		}
	}
	var got []int64
	for _, joined := range []bool{true, false} {
		for _, drop := range []func(*watchMux){overflow, (*watchMux).end} {
			w := newWatcher(&watchSession{}, &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 5})
			b := &watchMux{
				s: New(Config{}), revision: 100, began: make(chan struct{}),
				watchers: newWatcherGroup(),
			}
			w.claim = b.s.newClaim(t.Context())
			b.watchers.add(w)
			if joined { // it has also read the history, which had no matching events
				w.restart(b)
			}
			drop(b)
			w.restart(b)
			got = append(got, w.from)
		}
	}
	if want := []int64{101, 101, 5, 5}; !slices.Equal(got, want) {
		t.Errorf("resumes at %v, want %v", got, want)
	}
}
