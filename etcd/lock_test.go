package etcd

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/flotilla-kv/flotilla/proto/etcdlockpb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// lockPort is a testPort with the leases 1 to 4. Its helpers use the name "job".
type lockPort struct {
	*testPort
	conn *grpc.ClientConn
}

func newLockPort(t *testing.T) *lockPort {
	t.Helper()
	p := newTestPort(t)
	conn, err := grpc.NewClient("passthrough:///"+p.address,
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	expectError(t, "dial", err, nil)
	t.Cleanup(func() { _ = conn.Close() })
	for id := range int64(4) {
		_, err := p.LeaseGrant(p.ctx, &pb.LeaseGrantRequest{ID: id + 1, TTL: 60})
		expectError(t, "grant", err, nil)
	}
	return &lockPort{p, conn}
}

func (p *lockPort) lock(ctx context.Context, lease int64) error {
	return p.conn.Invoke(ctx, "/v3lockpb.Lock/Lock",
		&etcdlockpb.LockRequest{Name: []byte("job"), Lease: lease}, &etcdlockpb.LockResponse{})
}

func (p *lockPort) unlock(lease int64) {
	p.t.Helper()
	expectError(p.t, "unlock", p.conn.Invoke(p.ctx, "/v3lockpb.Lock/Unlock",
		&etcdlockpb.UnlockRequest{Key: fmt.Appendf(nil, "job/%x", lease)}, &etcdlockpb.HeaderResponse{}), nil)
}

func (p *lockPort) campaign(lease int64, value string) (*etcdlockpb.LeaderKey, error) {
	resp := &etcdlockpb.CampaignResponse{}
	err := p.conn.Invoke(p.ctx, "/v3electionpb.Election/Campaign",
		&etcdlockpb.CampaignRequest{Name: []byte("job"), Lease: lease, Value: []byte(value)}, resp)
	return resp.Leader, err
}

// queue returns the leases in the wait queue, in order.
func (p *lockPort) queue() (leases []int64) {
	p.t.Helper()
	all := firstInQueue([]byte("job"))
	all.Limit = 0
	resp, err := p.s.Range(p.ctx, all)
	if err != nil {
		p.t.Fatal(err)
	}
	for _, kv := range resp.Kvs {
		leases = append(leases, kv.Lease)
	}
	return leases
}

// streamsPerWaiter counts the waiting call itself and its watch.
const streamsPerWaiter = 2

func (p *lockPort) awaitWaiters(n int64) {
	p.t.Helper()
	wait.For(p.t, fmt.Sprint(n, " calls to wait"), func() bool {
		return int64(p.s.streams.Total()) == n*streamsPerWaiter
	})
}

// waiter starts a call, and returns once it is the nth that waits.
func (p *lockPort) waiter(n int64, call func() error) <-chan error {
	p.t.Helper()
	result := make(chan error, 1)
	go func() { result <- call() }()
	p.awaitWaiters(n)
	return result
}

func (p *lockPort) expectQueue(want ...int64) {
	p.t.Helper()
	if got := p.queue(); !slices.Equal(got, want) {
		p.t.Fatalf("the queue has the leases %v, want %v", got, want)
	}
}

func expectStatus(t *testing.T, what string, err error, code codes.Code, message string) {
	t.Helper()
	if s := status.Convert(err); s.Code() != code || s.Message() != message {
		t.Errorf("%s: %v, want %v: %s", what, err, code, message)
	}
}

func TestALockSkipsWaitersThatLeaveButNotItsHolder(t *testing.T) {
	t.Parallel()
	p := newLockPort(t)
	expectError(t, "the holder", p.lock(p.ctx, 4), nil)
	ctx, cancel := context.WithCancel(p.ctx)
	cancelled := p.waiter(1, func() error { return p.lock(ctx, 3) })
	expired := p.waiter(2, func() error { return p.lock(p.ctx, 2) })
	last := p.waiter(3, func() error { return p.lock(p.ctx, 1) })
	p.expectQueue(4, 3, 2, 1)

	_, err := p.LeaseRevoke(p.ctx, &pb.LeaseRevokeRequest{ID: 2})
	expectError(t, "revoke", err, nil)
	expectStatus(t, "the waiter without a lease", <-expired, codes.Unknown, "mutex: session is expired")
	cancel()
	<-cancelled
	wait.For(t, "the cancelled call to leave", func() bool { return len(p.queue()) == 2 })
	p.awaitWaiters(1)
	if len(last) > 0 {
		t.Fatalf("the last waiter returned while the lock was held: %v", <-last)
	}
	p.unlock(4)
	expectError(t, "the last waiter", <-last, nil)
	p.expectQueue(1)
	p.awaitWaiters(0)
}

func TestAWaiterWhoLosesPermissionLeavesTheLockQueue(t *testing.T) {
	t.Parallel()
	p := newLockPort(t)
	addUsers(t, p.s)
	expectError(t, "lock", p.lock(p.ctx, 1), nil)
	waiting := p.waiter(1, func() error { return p.lock(p.ctx, 2) })
	p.ctx, _ = enableAuth(t, p.s) // the waiter has no token
	if err := wait.Receive(t, "the waiter's error", waiting); err == nil {
		t.Fatal("the waiter got the lock")
	}
	wait.For(t, "the waiter to leave", func() bool { return len(p.queue()) == 1 })
	p.expectQueue(1)
}

func TestADisconnectedJSONClientLeavesTheLockQueue(t *testing.T) {
	t.Parallel()
	p := newLockPort(t)
	expectError(t, "the holder", p.lock(p.ctx, 1), nil)
	ctx, cancel := context.WithCancel(p.ctx)
	done := p.waiter(1, func() error {
		r, _ := http.NewRequestWithContext(ctx, http.MethodPost, "http://"+p.address+"/v3/lock/lock",
			strings.NewReader(`{"name":"am9i","lease":2}`))
		_, err := http.DefaultClient.Do(r)
		return err
	})
	p.expectQueue(1, 2)
	cancel()
	<-done
	wait.For(t, "the call to leave", func() bool { return len(p.queue()) == 1 })
}

func TestALockRetainsTheCallerOfAnEndedJSONRequest(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	id := s.calls.begin(httpCaller{})
	near, _ := net.Pipe()
	ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: near.LocalAddr()})
	ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(callKey, id))
	ctx, release, err := newLockService(s).retainCaller(ctx)
	expectError(t, "retain", err, nil)
	s.calls.end(id)
	_, _, err = s.calls.find(ctx)
	expectError(t, "find", err, nil)
	if release(); len(s.calls.callers) > 0 {
		t.Error("the caller is still registered")
	}
}

// A client that times out retries with the same lease, perhaps at another node. The first call's
// cleanup may then run at any time, and must not release the lock.
func TestALateCleanupKeepsTheLockOfARetry(t *testing.T) {
	t.Parallel()
	p := newLockPort(t)
	l := newLockService(serve(t, p.backend.memory))
	first := &queueEntry{name: []byte("job"), key: []byte("job/1"), lease: 1}
	expectError(t, "the first call", l.join(p.ctx, first, nil), nil)
	expectError(t, "the retry", p.lock(p.ctx, 1), nil)
	l.leave(p.ctx, first)
	p.expectQueue(1)
}

func TestADrainEndsLockWaitsAndKeepsTheHolder(t *testing.T) {
	t.Parallel()
	p := newLockPort(t)
	expectError(t, "the holder", p.lock(p.ctx, 1), nil)
	waiting := p.waiter(1, func() error { return p.lock(p.ctx, 2) })
	observed := p.observe()
	_, err := observed()
	expectError(t, "the observer", err, nil)
	close(p.drain)
	expectError(t, "the waiter", <-waiting, rpctypes.ErrGRPCStopped)
	expectError(t, "the observer", errorOf(observed()), rpctypes.ErrGRPCStopped)
	expectError(t, "Serve", <-p.served, nil)
	p.s = serve(t, p.backend.memory)
	p.expectQueue(1)
}

func TestALockWaiterOutlastsFailedReadsAndWatches(t *testing.T) {
	t.Parallel()
	p := newLockPort(t)
	expectError(t, "the holder", p.lock(p.ctx, 1), nil)
	waiting := p.waiter(1, func() error { return p.lock(p.ctx, 2) })
	var failures atomic.Int32
	p.backend.beforeQuery(func(_ context.Context, request []byte) error {
		if strings.Contains(string(request), "job0") && failures.Add(1) <= 2 {
			return context.DeadlineExceeded
		}
		return nil
	})
	p.backend.lose()
	p.unlock(1)
	expectError(t, "the waiter", <-waiting, nil)
	if failures.Load() < 3 {
		t.Errorf("the queue was read %d times, want two failures and a success", failures.Load())
	}
}

func TestALockWatchEndsAtACompaction(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	first := put(t, s, "a")
	_, err := s.Compact(t.Context(), &pb.CompactionRequest{Revision: put(t, s, "b")})
	expectError(t, "compact", err, nil)
	err = newLockService(s).watchWhile(t.Context(), func(*mvccpb.Event) (bool, error) { return true, nil },
		&pb.WatchCreateRequest{Key: []byte("a"), StartRevision: first},
		&pb.WatchCreateRequest{Key: []byte("b")})
	expectError(t, "the watch", err, nil)
}

func TestLockWaitersAreBounded(t *testing.T) {
	t.Parallel()
	p := newLockPort(t)
	expectError(t, "the holder", p.lock(p.ctx, 1), nil)
	p.s.streams.Add("", 2*maxStreams)
	if err := p.lock(p.ctx, 2); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("a waiter beyond the limit: %v", err)
	}
	p.expectQueue(1)
}

// observe returns a function that receives the next value of the election.
func (p *lockPort) observe() func() (string, error) {
	p.t.Helper()
	stream, err := p.conn.NewStream(p.ctx, &grpc.StreamDesc{ServerStreams: true},
		"/v3electionpb.Election/Observe")
	expectError(p.t, "observe", err, nil)
	expectError(p.t, "observe", stream.SendMsg(&etcdlockpb.LeaderRequest{Name: []byte("job")}), nil)
	return func() (string, error) {
		resp := &etcdlockpb.LeaderResponse{}
		err := stream.RecvMsg(resp)
		return string(resp.GetKv().GetValue()), err
	}
}

func TestAnObserverFollowsAnElection(t *testing.T) {
	t.Parallel()
	p := newLockPort(t)
	next := p.observe()
	p.awaitWaiters(1)
	sees := func(want string) {
		t.Helper()
		if got, err := next(); got != want || err != nil {
			t.Fatalf("observed %q, %v, want %q", got, err, want)
		}
	}
	call := func(method string, r proto.Message) error {
		return p.conn.Invoke(p.ctx, "/v3electionpb.Election/"+method, r, &etcdlockpb.HeaderResponse{})
	}
	ann, err := p.campaign(1, "ann")
	expectError(t, "ann", err, nil)
	sees("ann")
	bob := p.waiter(2, func() error { return errorOf(p.campaign(2, "bob")) })
	eve := p.waiter(3, func() error { return errorOf(p.campaign(3, "eve")) })
	_, err = p.LeaseRevoke(p.ctx, &pb.LeaseRevokeRequest{ID: 2})
	expectError(t, "revoke", err, nil)
	expectStatus(t, "a candidate without a lease", <-bob, codes.Unknown, "election: not leader")

	proclaim := &etcdlockpb.ProclaimRequest{Leader: ann, Value: []byte("ann again")}
	expectError(t, "proclaim", call("Proclaim", proclaim), nil)
	expectError(t, "resign", call("Resign", &etcdlockpb.ResignRequest{Leader: ann}), nil)
	expectError(t, "eve", <-eve, nil)
	sees("ann again")
	sees("eve")
	expectStatus(t, "a former leader", call("Proclaim", proclaim), codes.Unknown, "election: not leader")
}

func TestLockMessagesRepeatEveryFieldOfEtcds(t *testing.T) {
	t.Parallel()
	describe := func(m proto.Message) (fields []string) {
		all := m.ProtoReflect().Descriptor().Fields()
		for n := range protoreflect.FieldNumber(all.Len()) {
			f := all.ByNumber(n + 1)
			fields = append(fields, fmt.Sprint(f.Name(), " ", f.Kind()))
		}
		return fields
	}
	for ours, theirs := range map[proto.Message]proto.Message{
		&etcdlockpb.ResponseHeader{}: &pb.ResponseHeader{}, &etcdlockpb.KeyValue{}: &mvccpb.KeyValue{},
	} {
		if !slices.Equal(describe(ours), describe(theirs)) {
			t.Errorf("%T has %v, want %v", ours, describe(ours), describe(theirs))
		}
	}
}
