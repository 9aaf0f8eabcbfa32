package etcd

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

func isQuery(request []byte, kind proto.Message) bool {
	return request[0] == keyspace.Encode(kind)[0]
}

// oldLeader sends no previous values with its changes.
type oldLeader struct{ *memory }

func (o oldLeader) Watch(
	ctx context.Context, start, end, _ []byte, changed func([]Change, hlc.Timestamp) error,
) error {
	return o.memory.Watch(ctx, start, end, nil, changed)
}

// watchSynced opens a watch and waits until it has caught up with its mux.
func watchSynced(t *testing.T, c *stream, r *pb.WatchCreateRequest) {
	t.Helper()
	c.watch(t, r)
	c.requests <- progress
	c.next(t)
}

// wantUpdates reads n events of one key, each of which must have the one before it as PrevKv.
func wantUpdates(t *testing.T, c *stream, n int) {
	t.Helper()
	for n > 0 {
		r := c.next(t)
		if len(r.Events) == 0 {
			t.Fatalf("%d events are missing: %v", n, r)
		}
		for _, e := range r.Events {
			if n--; e.PrevKv.GetModRevision() != e.Kv.ModRevision-1 {
				t.Fatalf("got %v", e)
			}
		}
	}
}

func TestPrevKVCostsNoQuery(t *testing.T) {
	t.Parallel()
	const updates = 50
	m := newMemory()
	m.beforeQuery(func(_ context.Context, request []byte) error {
		if isQuery(request, &pb.WatchResponse{}) {
			t.Error("a watcher queried for previous values")
		}
		return nil
	})
	s := serve(t, m)
	first := put(t, s, "k")
	plain, live, late := open(t, s), open(t, s), open(t, s)
	watchSynced(t, plain, &pb.WatchCreateRequest{Key: []byte("k")}) // its mux has no previous values
	watchSynced(t, live, &pb.WatchCreateRequest{Key: []byte("k"), PrevKv: true})
	for range updates - 1 {
		put(t, s, "k")
	}
	do(t, s.DeleteRange, &pb.DeleteRangeRequest{Key: []byte("k")})
	wantUpdates(t, live, updates)
	late.watch(t, &pb.WatchCreateRequest{Key: []byte("k"), PrevKv: true, StartRevision: first + 1})
	wantUpdates(t, late, updates)
	for next := first + 1; next <= first+updates; {
		for _, e := range plain.next(t).Events {
			if e.PrevKv != nil || e.Kv.ModRevision != next {
				t.Fatalf("the watcher without prev_kv got %v, want revision %d", e, next)
			}
			next++
		}
	}
}

func TestQueriesToAnOldLeaderCoverAllQueuedRevisions(t *testing.T) {
	t.Parallel()
	const updates = 50
	m := newMemory()
	var queries atomic.Int64
	release := make(chan struct{})
	m.beforeQuery(func(ctx context.Context, request []byte) error {
		if isQuery(request, &pb.WatchResponse{}) {
			queries.Add(1)
			select {
			case <-release:
			case <-ctx.Done():
			}
		}
		return nil
	})
	s := serve(t, m)
	s.cfg.Backend = oldLeader{m}
	put(t, s, "k")
	c, other := open(t, s), open(t, s)
	watchSynced(t, c, &pb.WatchCreateRequest{Key: []byte("k"), PrevKv: true})
	watchSynced(t, other, &pb.WatchCreateRequest{Key: []byte("end")})
	for range updates {
		put(t, s, "k")
	}
	put(t, s, "end")
	other.next(t) // the mux has queued every update
	close(release)
	wantUpdates(t, c, updates)
	if n := queries.Load(); n > 2 {
		t.Errorf("%d queries for %d revisions", n, updates)
	}
}

// stalledWatch returns a stream whose watcher waits for a leader that does not answer, and the
// result of the stream's handler.
func stalledWatch(t *testing.T, s *Server, m *memory, query proto.Message) (
	c *stream, disconnect context.CancelFunc, ended <-chan error,
) {
	t.Helper()
	s.cfg.Backend = oldLeader{m}
	asked := make(chan struct{}, 1)
	m.beforeQuery(func(ctx context.Context, request []byte) error {
		if !isQuery(request, query) {
			return nil
		}
		select {
		case asked <- struct{}{}:
		default:
		}
		select {
		case <-ctx.Done():
		case <-s.ctx.Done():
		}
		return context.Canceled
	})
	ctx, disconnect := context.WithCancel(t.Context())
	t.Cleanup(disconnect)
	c = &stream{ctx: ctx, requests: make(chan *pb.WatchRequest), answers: make(chan *pb.WatchResponse, 100)}
	result := make(chan error, 1)
	s.running.Go(func() { result <- s.Watch(c) })
	first := put(t, s, "k")
	r := &pb.WatchCreateRequest{Key: []byte("k"), PrevKv: true}
	if _, history := query.(*pb.WatchCreateRequest); history {
		r.StartRevision = first
		c.watch(t, r)
	} else {
		watchSynced(t, c, r)
		put(t, s, "k")
	}
	<-asked
	return c, disconnect, result
}

// The handler must not be blocked by the query, or a client would never learn that its node is
// partitioned.
func TestAQueryForPreviousValuesEndsWithItsStream(t *testing.T) {
	t.Parallel()
	m := newMemory()
	_, disconnect, ended := stalledWatch(t, serve(t, m), m, &pb.WatchResponse{})
	disconnect()
	if err := <-ended; err != nil && !errors.Is(err, context.Canceled) {
		t.Errorf("the stream ended with %v", err)
	}
}

// Clients resume a watch whose stream ends with Unavailable, but not one that was cancelled.
func TestAStoppingNodeCancelsNoWatch(t *testing.T) {
	t.Parallel()
	for _, query := range []proto.Message{&pb.WatchResponse{}, &pb.WatchCreateRequest{}} {
		m := newMemory()
		s := serve(t, m)
		ctx, stop := context.WithCancel(s.ctx)
		s.ctx = ctx
		c, _, ended := stalledWatch(t, s, m, query)
		stop()
		if err := <-ended; status.Code(err) != codes.Unavailable {
			t.Errorf("%T: the stream ended with %v", query, err)
		}
		if len(c.answers) > 0 {
			t.Errorf("%T: the client got %v", query, <-c.answers)
		}
	}
}

func TestWatchResponsesStaySmallAndEndWithWholeRevisions(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	write := func(keys int) {
		txn := &pb.TxnRequest{}
		for i := range keys {
			txn.Success = append(txn.Success, &pb.RequestOp{Request: &pb.RequestOp_RequestPut{
				RequestPut: &pb.PutRequest{Key: fmt.Append(nil, "k", i), Value: make([]byte, 100<<10)},
			}})
		}
		do(t, s.Txn, txn)
	}
	const small, large = 3, 12 // keys per revision; with previous values, large exceeds a response
	write(large)
	for range 20 {
		write(small)
	}
	write(large)
	for _, r := range []*pb.WatchCreateRequest{{}, {PrevKv: true}, {PrevKv: true, Fragment: true}} {
		r.Key, r.RangeEnd, r.StartRevision = []byte("k"), []byte("l"), 3
		c := open(t, s)
		c.watch(t, r)
		var events []*mvccpb.Event
		for more := false; len(events) < 20*small+large; {
			resp := c.next(t)
			first, last := resp.Events[0].Kv.ModRevision, resp.Events[len(resp.Events)-1].Kv.ModRevision
			if proto.Size(resp) > 1600<<10 && (first != last || r.Fragment) {
				t.Errorf("%v: revisions %d to %d came in %d bytes", r, first, last, proto.Size(resp))
			}
			if n := len(events); n > 0 && !more && events[n-1].Kv.ModRevision == first {
				t.Errorf("%v: revision %d came in two responses", r, first)
			}
			if resp.Header.Revision != last || resp.Fragment && !r.Fragment {
				t.Errorf("%v: events up to %d came with %v, fragment %v", r, last, resp.Header, resp.Fragment)
			}
			events, more = append(events, resp.Events...), resp.Fragment
		}
	}
}

// The leader buffers recent changes only while the keyspace is watched.
func TestConsecutiveShortWatchesShareOneMux(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	for range 5 {
		ctx, disconnect := context.WithCancel(t.Context())
		c := &stream{
			ctx: ctx, requests: make(chan *pb.WatchRequest), answers: make(chan *pb.WatchResponse, 100),
		}
		ended := make(chan error, 1)
		s.running.Go(func() { ended <- s.Watch(c) })
		watchSynced(t, c, &pb.WatchCreateRequest{Key: []byte("k")})
		disconnect()
		<-ended
	}
	s.muxes.mu.Lock()
	defer s.muxes.mu.Unlock()
	if len(m.began) > 1 || len(s.muxes.all) != 1 {
		t.Errorf("%d muxes started, and %d remain", len(m.began), len(s.muxes.all))
	}
}

func TestABacklogIsSentInBatches(t *testing.T) {
	t.Parallel()
	const updates = 500
	s := serve(t, newMemory())
	put(t, s, "k")
	slow, other := open(t, s), open(t, s)
	watchSynced(t, slow, &pb.WatchCreateRequest{Key: []byte("k")})
	watchSynced(t, other, &pb.WatchCreateRequest{Key: []byte("end")})
	for range updates {
		put(t, s, "k")
	}
	put(t, s, "end")
	other.next(t) // the mux has queued every update
	responses := 0
	for events := 0; events < updates; responses++ {
		events += len(slow.next(t).Events)
	}
	// The stream buffers some responses, and the watcher blocks within a short queue.
	if limit := cap(slow.answers) + 2*maxUnbatched + 2; responses > limit {
		t.Errorf("%d revisions came in %d responses, want at most %d", updates, responses, limit)
	}
}

func TestAQueryForPreviousValuesCoversFewRevisions(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	put(t, s, "k")
	all := &pb.WatchResponse{Fragment: true}
	for range 2 * keyspace.MaxLocated {
		kv := &mvccpb.KeyValue{Key: []byte("k"), ModRevision: put(t, s, "k"), Version: 2}
		all.Events = append(all.Events, &mvccpb.Event{Kv: kv})
	}
	got := &pb.WatchResponse{}
	if err := s.query(t.Context(), all, got, false); err != nil || len(got.Events) != keyspace.MaxLocated {
		t.Errorf("the leader returned %d revisions: %v", len(got.Events), err)
	}
	head, _ := s.headOf(t.Context())
	list, err := s.withPrevious(t.Context(), head, all.Events)
	if err != nil || len(list) != len(all.Events) {
		t.Fatalf("got %d events: %v", len(list), err)
	}
	for _, e := range list {
		if e.PrevKv.GetModRevision() != e.Kv.ModRevision-1 {
			t.Fatalf("got %v", e)
		}
	}
}
