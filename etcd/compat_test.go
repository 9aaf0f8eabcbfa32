package etcd

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"go.etcd.io/etcd/api/v3/version"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/server/muxport"
)

// These tests expect the responses of etcd 3.7. "make test-etcd-clients" compares with a real etcd.

func parse[M proto.Message](t *testing.T, m M, text string) M {
	t.Helper()
	if err := prototext.Unmarshal([]byte(text), m); err != nil {
		t.Fatal(err)
	}
	return m
}

// must fails the test if the call returned an error.
func must[M proto.Message](m M, err error) func(*testing.T) M {
	return func(t *testing.T) M {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
		return m
	}
}

// connect returns a gRPC connection to s.
func connect(t *testing.T, s *Server) *grpc.ClientConn {
	t.Helper()
	g, calls := grpc.NewServer(s.Options()...), muxport.NewListener(&net.UnixAddr{})
	s.Register(g)
	var serving sync.WaitGroup
	serving.Go(func() { _ = g.Serve(calls) })
	conn, err := grpc.NewClient("passthrough:///test", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(context.Context, string) (net.Conn, error) {
			near, far := net.Pipe()
			calls.Deliver(far)
			return near, nil
		}))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = conn.Close()
		g.Stop()
		serving.Wait()
	})
	return conn
}

func TestResponsesWithoutKeysIncludeRevision(t *testing.T) {
	t.Parallel()
	s, ctx := serve(t, newMemory()), t.Context()
	now := put(t, s, "k")
	must(s.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 60}))(t)
	alive, err := pb.NewLeaseClient(connect(t, s)).LeaseKeepAlive(ctx)
	if err != nil {
		t.Fatal(err)
	}
	keep := func(id int64) *pb.LeaseKeepAliveResponse {
		_ = alive.Send(&pb.LeaseKeepAliveRequest{ID: id})
		return must(alive.Recv())(t)
	}
	c := open(t, s)
	c.requests <- parse(t, &pb.WatchRequest{},
		fmt.Sprintf("cancel_request{watch_id:%d}", c.watch(t, &pb.WatchCreateRequest{Key: []byte("k")})))
	for name, h := range map[string]*pb.ResponseHeader{
		"keep-alive": keep(7).Header, "keep-alive for an unknown lease": keep(8).Header,
		"end of a watch": c.next(t).Header,
		"defragment":     must(s.Defragment(ctx, &pb.DefragmentRequest{}))(t).Header,
	} {
		if h.Revision != now {
			t.Errorf("%s: revision %d, want %d", name, h.Revision, now)
		}
	}
	if now = put(t, s, "k"); keep(7).Header.Revision != now {
		t.Error("a later keep-alive returned a stale revision")
	}
}

func TestWatchesAreRefusedAndEndedAsByEtcd(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	put(t, s, "k")
	now := put(t, s, "k")
	must(s.Compact(t.Context(), &pb.CompactionRequest{Revision: now}))(t)
	c := open(t, s)
	for request, reason := range map[string]string{
		`key:"k" start_revision:-1`: "etcdserver: mvcc: required revision has been compacted",
		`key:"k" range_end:"a"`:     "mvcc: watcher range is empty",
	} {
		c.requests <- parse(t, &pb.WatchRequest{}, "create_request{"+request+"}")
		if r := c.next(t); !r.Created || !r.Canceled || r.WatchId != noWatch || r.CancelReason != reason {
			t.Fatalf("%s: %v", request, r)
		}
	}
	if id := c.watch(t, &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: now - 1}); id != 0 {
		t.Errorf("the first created watch has ID %d", id)
	}
	if r := c.next(t); !r.Canceled || r.CompactRevision != now || r.CancelReason != "" {
		t.Errorf("a watch from a compacted revision ended with %v", r)
	}
}

// A client resumes after the last revision it received, so an early progress notification would
// give it events from before its start revision.
func TestProgressIsNeverBeforeTheBeginningOfAWatch(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	from := put(t, s, "other") + 4
	c, witness := open(t, s), open(t, s)
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: from})
	witness.watch(t, &pb.WatchCreateRequest{Key: []byte("other")})
	for range 4 {
		c.requests <- progress
		put(t, s, "other")
		witness.next(t)
	}
	c.requests <- progress
	if r := c.next(t); r.Header.Revision < from-1 {
		t.Errorf("a watch from %d received %v", from, r)
	}
}

// Progress must not precede the start revision for a watch from the current revision either, even
// on a node that has not received the latest changes.
func TestProgressWaitsUntilTheNodeHasReachedTheBeginningOfAWatch(t *testing.T) {
	t.Parallel()
	m := newMemory()
	s := serve(t, m)
	witness, c := open(t, s), open(t, s)
	m.slow.Lock()
	witness.watch(t, &pb.WatchCreateRequest{Key: []byte("other"), StartRevision: put(t, s, "other")})
	witness.next(t)                     // the mux has started
	now := put(t, serve(t, m), "other") // progress would wait for a write through this node
	c.watch(t, &pb.WatchCreateRequest{Key: []byte("k")})
	for range 100 { // long enough for the watch to join the mux
		c.requests <- progress
	}
	m.slow.Unlock()
	if r := c.next(t); r.Header.Revision != now {
		t.Errorf("a watch that started after %d received %v", now, r)
	}
}

func TestATransactionIsRefusedForTheSameReasonAsByEtcd(t *testing.T) {
	t.Parallel()
	s, ctx := serve(t, newMemory()), t.Context()
	const putA, getA = `{request_put{key:"a"}} `, `{request_range{key:"a"}} `
	const twice = "success" + putA + "success" + putA
	want := func(text string, want error) {
		t.Helper()
		if _, err := s.Txn(ctx, parse(t, &pb.TxnRequest{}, text)); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", text, err, want)
		}
	}
	want(twice+"failure{request_put{}}", rpctypes.ErrGRPCEmptyKey)
	want("success{request_txn{"+twice+"}} success{request_put{}}", rpctypes.ErrGRPCEmptyKey)
	want("failure{request_txn{"+twice+"}}", rpctypes.ErrGRPCDuplicateKey)
	want(`success{request_range{key:"a" revision:-2}}`, rpctypes.ErrGRPCCompacted)
	want(`success{request_range{key:"a" revision:-1}}`, nil)
	must(s.Compact(ctx, &pb.CompactionRequest{Revision: put(t, s, "a")}))(t)
	want(`success{request_range{key:"a" revision:-1}}`, rpctypes.ErrGRPCCompacted)

	must(s.Alarm(ctx, parse(t, &pb.AlarmRequest{}, "action:ACTIVATE alarm:NOSPACE")))(t)
	want("success"+getA+"failure"+putA, rpctypes.ErrGRPCNoSpace)
	want(`success{request_delete_range{key:"a"}} failure`+getA, nil)
}

func TestRangeStreamAcceptsTheSameSortOrdersAsEtcd(t *testing.T) {
	t.Parallel()
	s := serve(t, newMemory())
	put(t, s, "b")
	put(t, s, "a")
	c := pb.NewKVClient(connect(t, s))
	for how, want := range map[string]string{
		"sort_order:ASCEND":  "OK a b",
		"sort_target:MOD":    "OK b a",
		"sort_order:DESCEND": "Unimplemented RangeStream does not support custom sort orders",
		"min_mod_revision:1": "Unimplemented RangeStream does not support revision filters",
	} {
		parts, err := c.RangeStream(t.Context(), parse(t, &pb.RangeRequest{}, `key:"a" range_end:"z" `+how))
		if err != nil {
			t.Fatal(err)
		}
		part, err := parts.Recv()
		got := strings.TrimSpace(fmt.Sprint(status.Code(err), " ", status.Convert(err).Message()))
		for _, kv := range part.GetRangeResponse().GetKvs() {
			got += " " + string(kv.Key)
		}
		if got != want {
			t.Errorf("%s: %s", how, got)
		}
	}
}

func TestMaintenanceResponsesMatchEtcd(t *testing.T) {
	t.Parallel()
	s, ctx := serve(t, newMemory()), t.Context()
	s.cfg.Self = 3
	if r := must(s.HashKV(ctx, &pb.HashKVRequest{}))(t); r.CompactRevision != -1 {
		t.Errorf("before the first compaction: %v", r)
	}
	must(s.Compact(ctx, &pb.CompactionRequest{}))(t)
	must(s.Alarm(ctx, parse(t, &pb.AlarmRequest{}, "action:ACTIVATE alarm:NOSPACE")))(t)
	if r := must(s.Alarm(ctx, parse(t, &pb.AlarmRequest{}, "action:DEACTIVATE")))(t); len(r.Alarms) > 0 {
		t.Errorf("an alarm was disarmed without being specified: %v", r)
	}
	r := must(s.Status(ctx, &pb.StatusRequest{}))(t)
	if r.StorageVersion != version.Cluster(version.Version)+".0" || r.DowngradeInfo == nil ||
		fmt.Sprint(strings.Fields(strings.Join(r.Errors, ","))) != "[memberID:3 alarm:NOSPACE]" {
		t.Errorf("the status is %v", r)
	}
}

// unauthenticated rejects every caller.
type unauthenticated struct{ oneCaller }

func (unauthenticated) Caller(context.Context) (*access.Caller, error) {
	return nil, status.Error(codes.Unauthenticated, "")
}

func TestProbesAndOlderClientsFindWhatEtcdServes(t *testing.T) {
	t.Parallel()
	s, closed := serve(t, newMemory()), serve(t, newMemory())
	closed.cfg.Auth = unauthenticated{}
	probe := &healthpb.HealthCheckRequest{}
	r := must(healthpb.NewHealthClient(connect(t, s)).Check(t.Context(), probe))(t)
	if r.Status != healthpb.HealthCheckResponse_SERVING {
		t.Errorf("the health is %v", r)
	}
	_, err := healthpb.NewHealthClient(connect(t, closed)).Check(t.Context(), probe)
	if err == nil {
		t.Error("an unauthenticated call succeeded")
	}
	g, err := s.newGateway()
	if err != nil {
		t.Fatal(err)
	}
	s.running.Go(func() { _ = g.inner.Serve(g.calls) })
	defer g.inner.Stop()
	defer func() { _ = g.conn.Close() }()
	w := httptest.NewRecorder()
	g.http.ServeHTTP(w,
		httptest.NewRequest(http.MethodPost, "/v3beta/kv/put", strings.NewReader(`{"key":"YQ=="}`)))
	if w.Code != http.StatusOK {
		t.Errorf("/v3beta: %d %s", w.Code, w.Body)
	}
}
