package server

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// etcdClient is an etcd client for one node.
type etcdClient struct {
	pb.KVClient
	pb.WatchClient
	pb.LeaseClient
	ctx context.Context
	at  string
}

func etcdNode(t *testing.T) etcdClient {
	t.Helper()
	cfg := testConfig(t)
	cfg.Etcd = testport.Draw(t, 1)[0]
	run(t, cfg)
	return etcdAt(t, cfg.Etcd)
}

func etcdAt(t *testing.T, at string, opts ...grpc.DialOption) etcdClient {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///"+at,
		append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	t.Cleanup(cancel)
	return etcdClient{
		pb.NewKVClient(conn), pb.NewWatchClient(conn), pb.NewLeaseClient(conn), ctx, at,
	}
}

func (c *etcdClient) put(t *testing.T, key, value string) int64 {
	t.Helper()
	r, err := c.Put(c.ctx, &pb.PutRequest{Key: []byte(key), Value: []byte(value)})
	if err != nil {
		t.Fatal(err)
	}
	return r.Header.Revision
}

// watched watches all keys from a revision, and returns a function that receives the next response.
func (c *etcdClient) watched(t *testing.T, from int64) func() *pb.WatchResponse {
	t.Helper()
	s, err := c.Watch(c.ctx)
	if err != nil {
		t.Fatal(err)
	}
	err = s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{
			Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: from, PrevKv: true,
		},
	}})
	if err != nil {
		t.Fatal(err)
	}
	next := func() *pb.WatchResponse {
		t.Helper()
		r, err := s.Recv()
		if err != nil {
			t.Fatal(err)
		}
		return r
	}
	if r := next(); !r.Created {
		t.Fatalf("unexpected first watch response: %v", r)
	}
	return next
}

// Under concurrent writes, watchers that start now, at the beginning or in the middle each receive
// every revision once, in order.
func TestAnEtcdWatcherMissesNoRevision(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	const writers, each = 8, 40
	var writing sync.WaitGroup
	watch := func(from int64) {
		next := c.watched(t, from)
		writing.Go(func() {
			last := max(from-1, 1)
			for last < writers*each+1 {
				for _, e := range next().Events {
					if e.Kv.ModRevision != last+1 {
						t.Errorf("watch from %d: revision %d was followed by %d", from, last, e.Kv.ModRevision)
						return
					}
					last++
					if e.Kv.Version > 1 && (e.PrevKv == nil || e.PrevKv.Version != e.Kv.Version-1) {
						t.Errorf("version %d has the previous value %v", e.Kv.Version, e.PrevKv)
					}
				}
			}
		})
	}
	watch(0)
	for w := range writers {
		writing.Go(func() {
			for i := range each {
				c.put(t, fmt.Sprint("k", (w+i)%5), "v")
			}
		})
	}
	watch(1)
	watch(100)
	writing.Wait()
}

// A watch that is the first request to a keyspace must see a first write that races with it.
func TestAWatchSeesAConcurrentFirstWrite(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	for i := range 30 {
		name := fmt.Sprint("new-", i)
		other := etcdAt(t, c.at, grpc.WithAuthority(name+".keyspace:1"))
		var writing sync.WaitGroup
		writing.Go(func() { other.put(t, "k", "v") })
		next := other.watched(t, 2)
		if e := next().Events; len(e) != 1 || e[0].Kv.ModRevision != 2 {
			t.Errorf("the watcher got %v", e)
		}
		writing.Wait()
	}
}

// Keyspaces are independent of each other.
func TestTheHostNameSelectsAKeyspace(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	for _, host := range []string{"a.keyspace.example.com:2379", "B.KEYSPACE", "c.keyspace", "127.0.0.1:2379"} {
		one := etcdAt(t, c.at, grpc.WithAuthority(host))
		if got := one.put(t, "k", host); got != 2 {
			t.Errorf("the first write to %s has revision %d", host, got)
		}
		r, err := one.Range(one.ctx, &pb.RangeRequest{Key: []byte("k")})
		if err != nil || string(r.Kvs[0].Value) != host {
			t.Errorf("%s has %v, %v", host, r, err)
		}
	}
}

// An invalid name must not select some other keyspace.
func TestAnInvalidKeyspaceHostNameIsRejected(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	for _, host := range []string{"a_b.keyspace:2379", ".keyspace", "a.b.keyspace", "-a.keyspace"} {
		one := etcdAt(t, c.at, grpc.WithAuthority(host))
		_, err := one.Put(one.ctx, &pb.PutRequest{Key: []byte("k")})
		if status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), "keyspace") {
			t.Errorf("%s: %v", host, err)
		}
	}
}

func TestKeyspaceWithDedicatedPort(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	ports := testport.Draw(t, 3)
	cfg.Etcd, cfg.EtcdKeyspaces = ports[0], []string{"orders=" + ports[1], "events=" + ports[2]}
	run(t, cfg)
	chosen := etcdAt(t, ports[0], grpc.WithAuthority("orders.keyspace"))
	chosen.put(t, "k", "orders")
	// A dedicated port ignores the host name.
	for i, want := range []int64{3, 2} {
		c := etcdAt(t, ports[i+1], grpc.WithAuthority("other.keyspace"))
		if got := c.put(t, "k", "v"); got != want {
			t.Errorf("%s has revision %d", cfg.EtcdKeyspaces[i], got)
		}
		c.watched(t, 2)
	}
}

// etcd clients match error strings.
func TestErrorsMatchEtcd(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	now := c.put(t, "k", "v")
	put := func(r *pb.PutRequest) func() error {
		return func() error { _, err := c.Put(c.ctx, r); return err }
	}
	get := func(r *pb.RangeRequest) func() error {
		return func() error { _, err := c.Range(c.ctx, r); return err }
	}
	k := []byte("k")
	twice := &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: &pb.PutRequest{Key: k}}}
	for _, refused := range []struct {
		want error
		call func() error
	}{
		{rpctypes.ErrGRPCEmptyKey, put(&pb.PutRequest{})},
		{rpctypes.ErrGRPCValueProvided, put(&pb.PutRequest{Key: k, Value: k, IgnoreValue: true})},
		{rpctypes.ErrGRPCKeyNotFound, put(&pb.PutRequest{Key: []byte("x"), IgnoreValue: true})},
		{rpctypes.ErrGRPCLeaseNotFound, put(&pb.PutRequest{Key: k, Lease: 5})},
		{rpctypes.ErrGRPCRequestTooLarge, put(&pb.PutRequest{Key: k, Value: make([]byte, 2<<20)})},
		{
			status.Error(codes.InvalidArgument,
				"etcdserver: the key has 65001 bytes, the limit is 65000"),
			put(&pb.PutRequest{Key: make([]byte, 65_001)}),
		},
		{rpctypes.ErrGRPCFutureRev, get(&pb.RangeRequest{Key: k, Revision: now + 1})},
		{rpctypes.ErrGRPCInvalidSortOption, get(&pb.RangeRequest{Key: k, SortOrder: 9})},
		{rpctypes.ErrGRPCDuplicateKey, func() error {
			_, err := c.Txn(c.ctx, &pb.TxnRequest{Success: []*pb.RequestOp{twice, twice}})
			return err
		}},
		{rpctypes.ErrGRPCTooManyOps, func() error {
			_, err := c.Txn(c.ctx, &pb.TxnRequest{Success: make([]*pb.RequestOp, 129)})
			return err
		}},
		{rpctypes.ErrGRPCLeaseNotFound, func() error {
			_, err := c.LeaseRevoke(c.ctx, &pb.LeaseRevokeRequest{ID: 5})
			return err
		}},
	} {
		if err := refused.call(); !errors.Is(err, refused.want) {
			t.Errorf("got %v, want %v", err, refused.want)
		}
	}
	if _, err := c.Compact(c.ctx, &pb.CompactionRequest{Revision: c.put(t, "k", "w")}); err != nil {
		t.Fatal(err)
	}
	err := get(&pb.RangeRequest{Key: k, Revision: now})()
	if !errors.Is(err, rpctypes.ErrGRPCCompacted) {
		t.Errorf("a compacted revision: %v", err)
	}
	s, err := c.Watch(c.ctx)
	if err != nil {
		t.Fatal(err)
	}
	_ = s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: k, StartRevision: now},
	}})
	_, _ = s.Recv()
	if r, err := s.Recv(); err != nil || !r.Canceled || r.CompactRevision != now+1 {
		t.Errorf("a watch from a compacted revision: %v, %v", r, err)
	}
}

// A large range is returned in full, with its count, at one revision. RangeStream returns it in
// parts.
func TestALargeRangeIsComplete(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	value := bytes.Repeat([]byte("v"), 64<<10)
	const keys = 150 // more than fits in one internal response
	var writing sync.WaitGroup
	for w := range 10 {
		writing.Go(func() {
			for i := w; i < keys; i += 10 {
				c.put(t, fmt.Sprintf("%03d", i), string(value))
			}
		})
	}
	writing.Wait()
	all := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
	r, err := c.Range(c.ctx, all, grpc.MaxCallRecvMsgSize(64<<20))
	if err != nil || len(r.Kvs) != keys || r.Count != keys || r.More {
		t.Fatalf("%d keys of %d, more %v: %v", len(r.GetKvs()), r.GetCount(), r.GetMore(), err)
	}
	s, err := c.RangeStream(c.ctx, all, grpc.MaxCallRecvMsgSize(64<<20))
	if err != nil {
		t.Fatal(err)
	}
	var kvs []*mvccpb.KeyValue
	var last *pb.RangeResponse
	for len(kvs) < keys {
		part, err := s.Recv()
		if err != nil {
			t.Fatal(err)
		}
		last = part.RangeResponse
		kvs = append(kvs, last.Kvs...)
	}
	if last.Count != keys || last.Header.Revision != keys+1 || string(kvs[keys-1].Key) != "149" {
		t.Errorf("the last part has %d of %v", last.Count, last.Header)
	}
}

// The port also serves JSON, where a watch must continue after its request body has ended.
func TestAJSONWatchOutlivesItsRequestBody(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	for _, path := range []string{"/livez", "/readyz"} {
		resp, err := http.Get("http://" + c.at + path)
		if err != nil {
			t.Fatal(err)
		}
		if _ = resp.Body.Close(); resp.StatusCode != http.StatusOK {
			t.Errorf("%s: %s", path, resp.Status)
		}
	}
	req, err := http.NewRequestWithContext(c.ctx, http.MethodPost, "http://"+c.at+"/v3/watch",
		strings.NewReader(`{"create_request":{"key":"aGVsbG8="}}`))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = resp.Body.Close() }()
	if resp.Header.Get("X-Accel-Buffering") != "no" {
		t.Errorf("nginx would hold back the events of a response with %v", resp.Header)
	}
	answers := json.NewDecoder(resp.Body)
	for _, want := range []string{"created:true", "events:"} {
		var answer map[string]any
		if err := answers.Decode(&answer); err != nil || !strings.Contains(fmt.Sprint(answer), want) {
			t.Fatalf("%v, %v: missing %s", answer, err, want)
		}
		c.put(t, "hello", "world")
	}
}

func TestTheEtcdGatewayServesJSON(t *testing.T) {
	t.Parallel()
	c := etcdNode(t)
	c.put(t, "hello", "world")
	for path, want := range map[string]string{
		"/version": "etcdserver", "/health": "true",
		"/v3/kv/range": "kvs:[map[create_revision:2 key:aGVsbG8= mod_revision:2 value:d29ybGQ= version:1]]",
	} {
		method, body := http.MethodGet, ""
		if strings.HasPrefix(path, "/v3/") {
			method, body = http.MethodPost, `{"key":"aGVsbG8="}`
		}
		req, err := http.NewRequestWithContext(c.ctx, method, "http://"+c.at+path, strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			t.Fatal(err)
		}
		var answer map[string]any
		err = json.NewDecoder(resp.Body).Decode(&answer)
		_ = resp.Body.Close()
		if text := fmt.Sprint(answer); err != nil || !strings.Contains(text, want) {
			t.Errorf("%s: %s, %v", path, text, err)
		}
	}
}
