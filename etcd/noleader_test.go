package etcd

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// partitioned is a backend whose requests hang while it is cut off.
type partitioned struct {
	*memory
	healed atomic.Pointer[chan struct{}] // nil unless cut off
	writes atomic.Int64                  // writes received
}

func (p *partitioned) cutOff() {
	healed := make(chan struct{})
	p.healed.CompareAndSwap(nil, &healed)
}

func (p *partitioned) heal() { close(*p.healed.Swap(nil)) }

func (p *partitioned) Do(ctx context.Context, r *kv.Request) (*kv.Response, error) {
	if r.Verb == kv.VerbRun {
		p.writes.Add(1)
	}
	if healed := p.healed.Load(); healed != nil {
		select {
		case <-*healed:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return p.memory.Do(ctx, r)
}

// testPort is a server on a loopback port, with a client. The test ticks its monitor.
type testPort struct {
	pb.KVClient
	pb.LeaseClient
	pb.WatchClient
	pb.ClusterClient
	pb.MaintenanceClient

	t       *testing.T
	ctx     context.Context
	s       *Server
	backend *partitioned
	address string
	drain   chan struct{}
	served  chan error
}

func newTestPort(t *testing.T) *testPort {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	p := &testPort{
		t: t, ctx: ctx, backend: &partitioned{memory: newMemory()}, address: ln.Addr().String(),
		drain: make(chan struct{}), served: make(chan error, 1),
	}
	p.s = New(Config{
		Backend: p.backend, Logger: slog.New(slog.DiscardHandler), Self: 1, Drain: p.drain,
		LeaderSuspect: func([]byte) bool { return p.backend.healed.Load() != nil },
		ReadLocal:     p.backend.memory.Do, Replica: p.backend.replica,
	})
	p.s.leaders.tick, p.s.redirects.period, p.s.redirects.memory = time.Hour, 0, time.Hour
	g := grpc.NewServer(append(p.s.Options(), grpc.WaitForHandlers(true))...)
	p.s.Register(g)
	var serving sync.WaitGroup
	serving.Go(func() { p.served <- p.s.Serve(ctx, ln, g) })
	conn, err := grpc.NewClient("passthrough:///"+p.address,
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = conn.Close()
		cancel()
		serving.Wait()
	})
	p.KVClient, p.LeaseClient = pb.NewKVClient(conn), pb.NewLeaseClient(conn)
	p.WatchClient, p.ClusterClient = pb.NewWatchClient(conn), pb.NewClusterClient(conn)
	p.MaintenanceClient = pb.NewMaintenanceClient(conn)
	if err := p.put(ctx); err != nil {
		t.Fatal(err)
	}
	return p
}

func (p *testPort) put(ctx context.Context) error {
	_, err := p.Put(ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte("v")})
	return err
}

func (p *testPort) get(ctx context.Context) error {
	_, err := p.Range(ctx, &pb.RangeRequest{Key: []byte("k")})
	return err
}

func (p *testPort) list(ctx context.Context) error {
	_, err := p.Range(ctx, &pb.RangeRequest{Key: []byte("a"), RangeEnd: []byte("z")})
	return err
}

// openWatch returns a stream on which a watch has been created.
func (p *testPort) openWatch(ctx context.Context) (pb.Watch_WatchClient, error) {
	stream, err := p.Watch(ctx)
	if err != nil {
		return nil, err
	}
	_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte("watched")},
	}}) // Recv reports the error
	_, err = stream.Recv()
	return stream, err
}

// openKeepAlive returns a stream on which a keep-alive has been answered.
func (p *testPort) openKeepAlive(ctx context.Context) (pb.Lease_LeaseKeepAliveClient, error) {
	stream, err := p.LeaseKeepAlive(ctx)
	if err != nil {
		return nil, err
	}
	_ = stream.Send(&pb.LeaseKeepAliveRequest{ID: 1}) // Recv reports the error
	_, err = stream.Recv()
	return stream, err
}

func (p *testPort) tick(n int) {
	for range n {
		p.s.leaders.step()
	}
}

// start begins a call and returns once the call is blocked in the server.
func (p *testPort) start(call func() error) <-chan error {
	p.t.Helper()
	pending := func() int {
		p.s.leaders.mu.Lock()
		defer p.s.leaders.mu.Unlock()
		return len(p.s.leaders.keyspaces[string(kv.KeyspaceHead(DefaultKeyspace))].calls)
	}
	before, result := pending(), make(chan error, 1)
	go func() { result <- call() }()
	wait.For(p.t, "the call to reach the server", func() bool {
		if len(result) > 0 {
			p.t.Fatalf("the call did not wait: %v", <-result)
		}
		return pending() > before
	})
	return result
}

// loseLeader partitions the backend, and waits until the monitor detects it.
func (p *testPort) loseLeader() {
	p.t.Helper()
	p.backend.cutOff()
	result := p.start(func() error { return p.get(needingLeader(p.ctx)) })
	p.tick(suspectTicks + 2)
	expectError(p.t, "a read in flight", <-result, rpctypes.ErrGRPCNoLeader)
}

func needingLeader(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx,
		rpctypes.MetadataRequireLeaderKey, rpctypes.MetadataHasLeader)
}

func asClientV3(ctx context.Context) context.Context {
	return metadata.AppendToOutgoingContext(ctx, rpctypes.MetadataClientAPIVersionKey, "3.7")
}

func expectError(t *testing.T, what string, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

func errorOf[T any](_ T, err error) error { return err }

func TestCallsThatRequireALeaderFailWithoutOne(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	p.loseLeader()
	ctx := needingLeader(p.ctx)
	for what, err := range map[string]error{
		"put": p.put(ctx), "get": p.get(ctx), "list": p.list(ctx),
		"txn":          errorOf(p.Txn(ctx, &pb.TxnRequest{})),
		"serializable": errorOf(p.Range(ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})),
		"grant":        errorOf(p.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 5})),
		"time to live": errorOf(p.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: 1})),
		"member list":  errorOf(p.MemberList(ctx, &pb.MemberListRequest{})),
		"status":       errorOf(p.Status(ctx, &pb.StatusRequest{})),
		"watch":        errorOf(p.openWatch(ctx)),
		"keep-alive":   errorOf(p.openKeepAlive(asClientV3(ctx))),
	} {
		expectError(t, what, err, rpctypes.ErrGRPCNoLeader)
	}
	waiting := p.start(func() error { return p.put(p.ctx) })
	p.backend.heal()
	p.tick(1) // probes expire in real time, and only a tick sends the next one
	expectError(t, "a put that has waited for the leader", <-waiting, nil)
	expectError(t, "a put after the partition", p.put(ctx), nil)
}

func TestOpenStreamsEndWithoutALeader(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	idle, err := p.openKeepAlive(needingLeader(p.ctx))
	busy, err2 := p.openKeepAlive(asClientV3(needingLeader(p.ctx)))
	if err != nil || err2 != nil {
		t.Fatal(err, err2)
	}
	p.backend.cutOff()
	renewal := p.start(func() error {
		_ = busy.Send(&pb.LeaseKeepAliveRequest{ID: 1})
		return errorOf(busy.Recv())
	})
	p.tick(suspectTicks + 2)
	expectError(t, "a renewal in flight", <-renewal, errRedirect)
	p.tick(streamTicks)
	expectError(t, "an idle stream", errorOf(idle.Recv()), rpctypes.ErrGRPCNoLeader)
}

func TestCallsWithLongDeadlinesTimeOut(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	p.backend.cutOff()
	sent := p.start(func() error { return p.put(asClientV3(p.ctx)) })
	p.loseLeader()
	held := p.start(func() error { return p.put(p.ctx) })
	get := p.start(func() error { return p.get(p.ctx) })
	list := p.start(func() error { return p.list(p.ctx) })
	p.tick(requestTicks + 1)
	// The first put may have been applied, so it must not be redirected.
	for what, result := range map[string]<-chan error{"sent": sent, "get": get, "list": list} {
		expectError(t, what, <-result, rpctypes.ErrGRPCTimeout)
	}
	if err := <-held; status.Code(err) != codes.DeadlineExceeded {
		t.Errorf("a put that was never sent: %v, want the code that clientv3 retries", err)
	}
}

func TestALongScanIsNotTimedOutWhileThereIsALeader(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	var scans atomic.Int64
	scanning, finish := make(chan struct{}), make(chan struct{})
	p.backend.beforeQuery(func(ctx context.Context, _ []byte) error {
		if scans.Add(1) == 1 {
			close(scanning)
			<-finish
		}
		return ctx.Err()
	})
	list := p.start(func() error { return p.list(p.ctx) })
	<-scanning
	for range 2 * requestTicks {
		p.tick(1)
		expectError(t, "a put during the scan", p.put(p.ctx), nil)
	}
	close(finish)
	expectError(t, "the scan", <-list, nil)
}

func TestClientV3IsRedirectedUntilItHasNoOtherEndpoint(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	p.loseLeader()
	writes := p.backend.writes.Load()
	ctx, cancel := context.WithCancel(asClientV3(context.WithoutCancel(p.ctx)))
	defer context.AfterFunc(p.ctx, cancel)()
	var waiting []<-chan error
	for what, call := range map[string]func() error{
		"put":   func() error { return p.put(ctx) },
		"get":   func() error { return p.get(ctx) },
		"grant": func() error { return errorOf(p.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 5})) },
	} {
		for range minRedirects {
			expectError(t, what, call(), errRedirect)
		}
		waiting = append(waiting, p.start(call))
	}
	for range minRedirects {
		expectError(t, "watch", errorOf(p.openWatch(needingLeader(ctx))), errRedirect)
	}
	expectError(t, "watch", errorOf(p.openWatch(needingLeader(ctx))), rpctypes.ErrGRPCNoLeader)
	if n := p.backend.writes.Load() - writes; n != 0 {
		t.Errorf("%d redirected writes were sent", n)
	}
	p.backend.heal()
	p.tick(1) // probes expire in real time, and only a tick sends the next one
	for _, result := range waiting {
		expectError(t, "a call that has waited for the leader", <-result, nil)
	}
}

func TestSerializableReadsAndStatusNeedNoLeader(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	p.loseLeader()
	r, err := p.Range(p.ctx, &pb.RangeRequest{Key: []byte("k"), Serializable: true})
	if err != nil || r.Count != 1 {
		t.Errorf("a serializable read: %v, %v", r, err)
	}
	txn, err := p.Txn(p.ctx, &pb.TxnRequest{Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestRange{
		RequestRange: &pb.RangeRequest{Key: []byte("k"), Serializable: true},
	}}}})
	if err != nil || txn.Responses[0].GetResponseRange().GetCount() != 1 {
		t.Errorf("a transaction of serializable reads: %v, %v", txn, err)
	}
	now, err := p.Status(p.ctx, &pb.StatusRequest{})
	if err != nil || now.Leader != 0 || !slices.Contains(now.Errors, "etcdserver: no leader") {
		t.Errorf("status: %v, %v", now, err)
	}
}

func TestABurstOfEqualCallsIsNotMistakenForRetries(t *testing.T) {
	t.Parallel()
	r, now := &redirects{period: redirectPeriod, memory: redirectMemory}, time.Now()
	ctx := metadata.NewIncomingContext(t.Context(),
		metadata.Pairs(rpctypes.MetadataClientAPIVersionKey, "3.7"))
	for i := range 100 {
		if !r.allow(ctx, []byte("get"), now.Add(time.Duration(i)*deadlineGrain/100)) {
			t.Fatalf("call %d was not redirected", i)
		}
	}
	if r.allow(ctx, []byte("get"), now.Add(redirectPeriod)) {
		t.Error("a repeatedly retried call was redirected")
	}
}

func TestASlowHistoryQueryDoesNotStartOver(t *testing.T) {
	t.Parallel()
	p := newTestPort(t)
	from := &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: 1}
	var queries atomic.Int64
	finish := make(chan struct{})
	p.backend.beforeQuery(func(ctx context.Context, query []byte) error {
		if slices.Equal(query, keyspace.Encode(from)) {
			queries.Add(1)
			<-finish
		}
		return ctx.Err()
	})
	ctx, cancel := context.WithCancel(t.Context()) // watches have no deadline
	defer context.AfterFunc(p.ctx, cancel)()
	stream, err := p.Watch(ctx)
	expectError(t, "the stream", err, nil)
	create := &pb.WatchRequest_CreateRequest{CreateRequest: from}
	expectError(t, "the request", stream.Send(&pb.WatchRequest{RequestUnion: create}), nil)
	expectError(t, "the creation", errorOf(stream.Recv()), nil)
	wait.For(t, "the query", func() bool { return queries.Load() > 0 })
	for range 2 * requestTicks {
		p.tick(1)
		expectError(t, "a put during the query", p.put(p.ctx), nil)
	}
	close(finish)
	if resp, err := stream.Recv(); len(resp.GetEvents()) == 0 || queries.Load() != 1 {
		t.Errorf("after %d queries, the watch returned %v, %v", queries.Load(), resp, err)
	}
}
