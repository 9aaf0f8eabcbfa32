package server

import (
	"context"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// logEveryRequest makes every request slow, and enables the etcd API.
func logEveryRequest(t *testing.T) option {
	return func(cfg *Config) { cfg.SlowRequest, cfg.Etcd = time.Nanosecond, testport.Draw(t, 1)[0] }
}

// records is what one caller sees of a node's activity.
type records struct {
	hot     []*activitypb.HotKey
	slow    []*activitypb.SlowRequest
	clients []*activitypb.Client
	rates   error
}

func (r *testNode) records(t *testing.T, opts ...grpc.DialOption) records {
	t.Helper()
	conn, err := rpc.Dial(r.cfg.Listen, opts...)
	noErrors(t, err)
	defer conn.Close()
	c := activitypb.NewRequestsClient(conn)
	hot, err1 := c.HotKeys(t.Context(), &activitypb.HotKeysRequest{})
	slow, err2 := c.SlowRequests(t.Context(), &activitypb.SlowRequestsRequest{})
	clients, err3 := c.Clients(t.Context(), &activitypb.ClientsRequest{})
	noErrors(t, err1, err2, err3)
	_, err = c.Rates(t.Context(), &activitypb.RatesRequest{})
	return records{hot.Keys, slow.Requests, clients.Clients, err}
}

// names returns the distinct keys and users in the records.
func (r records) names() (hot, slow, users string) {
	var lists [3][]string
	name := func(k *activitypb.Key) string { return k.Keyspace + ":" + string(k.Key) }
	for _, k := range r.hot {
		lists[0] = append(lists[0], name(k.Key))
	}
	for _, s := range r.slow {
		if s.Key != nil {
			lists[1] = append(lists[1], name(s.Key))
		}
		if s.User != "" || s.Address != "" {
			lists[2] = append(lists[2], s.User)
		}
	}
	for _, c := range r.clients {
		lists[2] = append(lists[2], c.User+"@"+c.Keyspace)
	}
	join := func(list []string) string {
		return strings.Join(slices.Compact(slices.Sorted(slices.Values(list))), " ")
	}
	return join(lists[0]), join(lists[1]), join(lists[2])
}

func TestActivityShowsOnlyWhatAUserMayRead(t *testing.T) {
	t.Parallel()
	r, root, ann := secured(t,
		map[string]access.Permissions{"read/": access.Read, "write/": access.Write}, logEveryRequest(t))
	u := &etcdUsers{r, root}
	u.changeGrant(t, "open", access.Read, false)
	u.changeGrant(t, "drop", access.Write, false)
	put := func(c *client.Client, key string) error {
		_, err := c.Put(t.Context(), []byte(key), nil)
		return err
	}
	noErrors(t, put(root, "read/k"), put(root, "secret/k"), put(ann, "write/k"),
		putAs(t, u.conn(t, "root", "open.keyspace.test"), t.Context()),
		putAs(t, u.conn(t, "root", "closed.keyspace.test"), t.Context()),
		putAs(t, u.conn(t, "ann", "drop.keyspace.test"), t.Context()))
	check := func(user, wantKeys, wantUsers string, wantRates codes.Code) {
		t.Helper()
		seen := r.records(t, grpc.WithTransportCredentials(credentials.NewTLS(u.tls(t, user))))
		hot, slow, users := seen.names()
		if hot != wantKeys || slow != wantKeys || users != wantUsers || status.Code(seen.rates) != wantRates {
			t.Errorf("%s sees hot keys %q, slow keys %q, users %q and rates with %v", user, hot, slow, users,
				seen.rates)
		}
	}
	check("root", ":read/k :secret/k :write/k closed:k drop:k open:k",
		"ann ann@ ann@drop root root@ root@closed root@open", codes.OK)
	check("ann", ":read/k open:k", "ann ann@", codes.PermissionDenied)
	u.changeGrant(t, "open", access.Read, true)
	check("ann", ":read/k", "ann ann@", codes.PermissionDenied)
}

func TestAForwardedEtcdRequestIsRecordedOnceWithItsStages(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 2, stableLeases, logEveryRequest(t), func(cfg *Config) {
		cfg.ReplicationFactor = 1
	})
	_, err := nodes[0].Pause(t.Context(), &adminpb.PauseRequest{Paused: true, By: "test"})
	noErrors(t, err) // the keyspace stays on the first node
	first := etcdAt(t, nodes[0].cfg.Etcd)
	first.put(t, "create", "")
	entry := etcdAt(t, nodes[1].cfg.Etcd)
	entry.put(t, "forwarded", "")
	watch, err := entry.Watch(entry.ctx)
	noErrors(t, err)
	noErrors(t, watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte("k")},
	}}))
	_, err = watch.Recv()
	noErrors(t, err)

	leader, seen := nodes[0].records(t), nodes[1].records(t)
	if hot, slow, _ := leader.names(); hot != "default:create" || slow != hot || len(leader.clients) != 1 {
		t.Errorf("the leader has recorded %q, %q and %v", hot, slow, leader.clients)
	}
	if len(seen.slow) != 1 || len(seen.clients) != 1 {
		t.Fatalf("got %v and %v, want one request and one client", seen.slow, seen.clients)
	}
	if s := seen.slow[0]; s.Operation != "etcd-put" || string(s.Key.GetKey()) != "forwarded" ||
		s.RangeId == 0 || s.Stages.ForwardMicros == 0 || s.Stages.FsyncMicros == 0 {
		t.Errorf("got %v, want the put with the leader's range and fsync", s)
	}
	if c := seen.clients[0]; c.Requests != 1 || c.Watches != 1 || c.InFlight != 0 || c.BytesIn == 0 {
		t.Errorf("got %v, want one completed request and one watch", c)
	}
}

func TestClientsAreListedWhileConnected(t *testing.T) {
	t.Parallel()
	r := startNode(t, nil, stableLeases, logEveryRequest(t))
	c, web := openClient(t, r), &http.Client{Transport: &http.Transport{}}
	_, err := c.Put(t.Context(), []byte("k"), nil)
	noErrors(t, err)
	resp, err := web.Post("http://"+r.cfg.Etcd+"/v3/kv/put", "", strings.NewReader(`{"key":"aw=="}`))
	noErrors(t, err)
	var protocols []string
	for _, c := range r.records(t).clients {
		if c.Requests > 0 && strings.HasPrefix(c.Address, "127.") {
			protocols = append(protocols, c.Protocol+":"+c.Name)
		}
	}
	if slices.Sort(protocols); fmt.Sprint(protocols) != "[etcd-http:Go-http-client/1.1 native:]" {
		t.Errorf("got clients %v", protocols)
	}
	noErrors(t, resp.Body.Close(), c.Close())
	wait.For(t, "the clients to go", func() bool {
		web.CloseIdleConnections()
		return len(r.records(t).clients) == 0
	})
}

func TestAWriteBehindAReservationShowsLockWait(t *testing.T) {
	t.Parallel()
	n := startNode(t, nil, stableLeases).n
	reserve := func(ctx context.Context, key string, ticket uint64, flags uint8) error {
		resp, err := n.submit(ctx,
			&kv.Request{Verb: kv.VerbReserve, Key: userKey(key), Ticket: ticket, Flags: flags})
		if err == nil && resp.Code != kv.CodeOK {
			err = fmt.Errorf("reserve: %v", resp.Code)
		}
		return err
	}
	eventually(t, "a reservation", func(ctx context.Context) error { return reserve(ctx, "k", 1, 0) })
	var trace reqtrace.Trace
	began, done := n.activity.Now(), make(chan *kv.Response, oneReply)
	n.table.Submit(&kv.Request{Verb: kv.VerbPut, Key: userKey("k"), Trace: &trace},
		func(r *kv.Response) { done <- r })
	noErrors(t, reserve(t.Context(), "other", 2, 0)) // the worker has seen the put by now
	noErrors(t, reserve(t.Context(), "k", 1, kv.FlagDone))
	resp := <-done
	times := trace.Times(began, n.activity.Now(), false)
	if resp.Code != kv.CodeOK || times[reqtrace.LockWait] == 0 || times[reqtrace.Fsync] == 0 ||
		times[reqtrace.Apply] == 0 || trace.Range == 0 {
		t.Errorf("got %v in %v, with stages %v", resp.Code, trace.Range, times)
	}
}
