package process

import (
	"context"
	"fmt"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/flotilla-kv/flotilla/test/testport"
)

// withEtcd enables the etcd API on all nodes and returns a connection to each.
func (c *cluster) withEtcd() (conns []*grpc.ClientConn) {
	for i, at := range testport.Draw(c.T, len(c.Nodes)) {
		c.Nodes[i].Flags = append(c.Nodes[i].Flags, "--etcd", at)
		conn, err := grpc.NewClient("passthrough:///"+at,
			grpc.WithTransportCredentials(insecure.NewCredentials()))
		if err != nil {
			c.T.Fatal(err)
		}
		c.T.Cleanup(func() { _ = conn.Close() })
		conns = append(conns, conn)
	}
	return conns
}

// creation returns a transaction that writes a key if it does not exist.
func creation(key, value string) *pb.TxnRequest {
	return &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key: []byte(key), Target: pb.Compare_CREATE, TargetUnion: &pb.Compare_CreateRevision{},
		}},
		Success: []*pb.RequestOp{{Request: &pb.RequestOp_RequestPut{
			RequestPut: &pb.PutRequest{Key: []byte(key), Value: []byte(value)},
		}}},
	}
}

// history watches all changes through any node, and resumes at the next revision when that node
// fails.
func history(
	ctx context.Context, conns []*grpc.ClientConn, seen func(*pb.WatchResponse) (next int64),
) {
	next := int64(1)
	for i := 0; ctx.Err() == nil; i++ {
		s, err := pb.NewWatchClient(conns[i%len(conns)]).Watch(ctx)
		if err == nil {
			err = s.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
				CreateRequest: &pb.WatchCreateRequest{
					Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: next,
				},
			}})
		}
		for err == nil {
			var r *pb.WatchResponse
			if r, err = s.Recv(); err == nil {
				next = seen(r)
			}
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// Clients race to create the same keys while each node in turn is killed. Each key must be created
// once, by the client whose transaction succeeded; no acknowledged write may be lost; and a watcher
// must see each revision once.
func TestNoEtcdRevisionIsLostWhileNodesDie(t *testing.T) {
	long(t)
	c := newCluster(t, 3)
	conns := c.withEtcd()
	c.StartAll()
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()

	created := map[string]string{} // creator of each key, according to the watch
	revision := int64(1)
	follows, stop := context.WithCancel(ctx)
	var watching, writing sync.WaitGroup
	var reached atomic.Int64
	watching.Go(func() {
		history(follows, conns, func(r *pb.WatchResponse) int64 {
			for _, e := range r.Events {
				if e.Kv.ModRevision != revision+1 {
					t.Errorf("revision %d was followed by %d", revision, e.Kv.ModRevision)
				}
				revision = e.Kv.ModRevision
				if was, twice := created[string(e.Kv.Key)]; twice {
					t.Errorf("%s was created by %s, and by %s", e.Kv.Key, was, e.Kv.Value)
				}
				created[string(e.Kv.Key)] = string(e.Kv.Value)
			}
			reached.Store(revision)
			return revision + 1
		})
	})

	const writers = 6
	var mu sync.Mutex
	told := map[string]string{} // creator of each key, according to the responses
	done := make(chan struct{})
	for w := range writers {
		writing.Go(func() {
			for i := 0; ; i++ {
				select {
				case <-done:
					return
				default:
				}
				key, me := fmt.Sprint("k", i), fmt.Sprint("w", w)
				call, end := context.WithTimeout(ctx, 5*time.Second)
				r, err := pb.NewKVClient(conns[(w+i)%3]).Txn(call, creation(key, me))
				end()
				if err == nil && r.Succeeded {
					mu.Lock()
					if was, twice := told[key]; twice {
						t.Errorf("%s and %s both succeeded in creating %s", was, me, key)
					}
					told[key] = me
					mu.Unlock()
				}
			}
		})
	}
	for i := range 6 {
		time.Sleep(1500 * time.Millisecond)
		c.Nodes[i%3].Kill()
		time.Sleep(500 * time.Millisecond)
		c.Nodes[i%3].Start()
		c.AwaitHealthy(time.Minute)
	}
	close(done)
	writing.Wait()
	all, err := pb.NewKVClient(conns[0]).Range(ctx, &pb.RangeRequest{
		Key: []byte{0}, RangeEnd: []byte{0},
	}, grpc.MaxCallRecvMsgSize(64<<20))
	if err != nil {
		t.Fatal(err)
	}
	for reached.Load() < all.Header.Revision && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond)
	}
	stop()
	watching.Wait()
	t.Logf("%d keys, %d acknowledged", all.Count, len(told))
	if revision != all.Header.Revision || all.Count != revision-1 || len(told) < 100 {
		t.Errorf("%d keys at revision %d, and the watch ends at %d", all.Count, all.Header.Revision,
			revision)
	}
	for _, kv := range all.Kvs {
		if created[string(kv.Key)] != string(kv.Value) {
			t.Errorf("%s is %s, but the watch reported %s", kv.Key, kv.Value, created[string(kv.Key)])
		}
		if who, ok := told[string(kv.Key)]; ok && who != string(kv.Value) {
			t.Errorf("%s belongs to %s, but the create by %s succeeded", kv.Key, kv.Value, who)
		}
		delete(told, string(kv.Key))
	}
	if len(told) > 0 {
		t.Errorf("acknowledged writes were lost: %v", told)
	}
}

func TestKeyspacesAreManaged(t *testing.T) {
	quick(t)
	c := newCluster(t, 1, "--locality", "region=eu,zone=a")
	conns := c.withEtcd()
	c.StartAll()
	for _, v := range []string{"1", "2", "3"} {
		_, err := pb.NewKVClient(conns[0]).Put(t.Context(), &pb.PutRequest{
			Key: []byte("k"), Value: []byte(v),
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	file := filepath.Join(t.TempDir(), "db")
	const lacks = -1 // the command succeeds and does not print the text
	for _, step := range []struct {
		args, out string
		code      int
	}{
		{"etcd export default " + file, "", 0}, {"etcd export default " + file, "", 2},
		{"etcd import default " + file, "", 1}, {"etcd import copy " + file, "", 0},
		{"etcd import copy " + file, "", 1}, {"etcd rm copy", "", 0}, {"etcd rm copy", "", 0},
		{"etcd compact copy", "", 0}, {"etcd import copy " + file, "", 0}, {"etcd rm copy", "", 0},
		{"etcd create orders", "", 0}, {"etcd create orders", "", 0}, {"etcd create Orders", "", 2},
		{"etcd ls", "default", 0}, {"etcd ls", "orders", 0}, {"etcd compact default 3", "", 0},
		{"etcd compact default 3", "", 1}, {"etcd compact nothing", "", 3}, {"etcd rm default", "", 0},
		{"etcd create orders --quota 2GiB --retention 1h --replicas 1", "", 0},
		{"etcd create orders --retention 2h", "", 0}, {"etcd ls", "2.0 GiB  2h0m0s", 0},
		{"etcd create orders --retention 1s", "", 2}, {"etcd create orders --replicas 2", "", 1},
		{"placement rules get", "etcd orders  1", 0},
		{"etcd create orders --require region=eu", "", 0},
		{"etcd create orders --require region=us", "", 1},
		{"placement rules get -o json", `"region=eu"`, 0}, {"etcd create orders --any-labels", "", 0},
		{"etcd rm nothing", "", 3}, {"etcd ls -o json", `"default"`, lacks},
		{"etcd create default", "", 0}, {"etcd ls -o json", `"revision":5`, 0},
		{"etcd create orders --zones b", "", 1}, {"etcd create orders --zones a", "", 0},
		{"etcd rm orders", "", 0}, {"etcd ls", "orders", lacks}, {"etcd rm orders", "", 0},
		{"etcd ls", "orders", lacks}, {"placement rules get", "orders", lacks},
		{"etcd import orders " + file, "", 0}, {"etcd ls", "orders", 0}, {"etcd ls", "GiB", lacks},
	} {
		r := c.Flotilla(strings.Fields(step.args)...)
		if r.Code != max(step.code, 0) || strings.Contains(r.Stdout, step.out) == (step.code == lacks) {
			t.Errorf("flotilla %s: exit code %d, %s%s", step.args, r.Code, r.Stdout, r.Stderr)
		}
	}
}

func TestAKeyspaceIsConstrainedToItsZones(t *testing.T) {
	quick(t)
	c := newCluster(t, 3)
	for i, p := range c.Nodes {
		p.Flags = append(p.Flags, "--locality", "zone="+"abc"[i:i+1])
	}
	c.StartAll()
	c.wantCode(0, "etcd", "create", "orders", "--replicas", "1", "--zones", "b,c")
	rules := c.wantCode(0, "placement", "rules", "get", "-o", "json")
	if strings.Contains(rules, `"zone=a"`) || strings.Count(rules, "zone=") != 2 {
		t.Errorf("unexpected rules: %s", rules)
	}
	c.eventually("etcd", "create", "orders", "--any-zone")
	if rules = c.wantCode(0, "placement", "rules", "get", "-o", "json"); strings.Contains(rules, "zone=") {
		t.Errorf("unexpected rules: %s", rules)
	}
}

// An etcd response may be larger than the largest frame between nodes.
func TestLargeResponsesPassThroughEveryNode(t *testing.T) {
	long(t)
	c := newCluster(t, 2)
	conns := c.withEtcd()
	c.StartAll()
	const keys = 45
	large, every := grpc.MaxCallRecvMsgSize(1<<30), []byte{0}
	for i := range keys {
		r := &pb.PutRequest{Key: fmt.Append(nil, i), Value: make([]byte, 1<<20)}
		if _, err := pb.NewKVClient(conns[0]).Put(t.Context(), r); err != nil {
			t.Fatal(err)
		}
	}
	gone, err := pb.NewKVClient(conns[0]).DeleteRange(t.Context(),
		&pb.DeleteRangeRequest{Key: every, RangeEnd: every})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	watch := func(conn *grpc.ClientConn) (r *pb.WatchResponse) {
		stream, err := pb.NewWatchClient(conn).Watch(ctx, large)
		if err == nil {
			err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
				CreateRequest: &pb.WatchCreateRequest{
					Key: every, RangeEnd: every, PrevKv: true, StartRevision: gone.Header.Revision,
				},
			}})
		}
		for err == nil && len(r.GetEvents()) == 0 {
			r, err = stream.Recv()
		}
		if err != nil || len(r.Events) != keys {
			t.Fatalf("the watch received %d events: %v", len(r.GetEvents()), err)
		}
		return r
	}
	for _, conn := range conns {
		r, err := pb.NewKVClient(conn).Range(ctx,
			&pb.RangeRequest{Key: every, RangeEnd: every, Revision: gone.Header.Revision - 1}, large)
		if err != nil || len(r.Kvs) != keys {
			t.Errorf("a range has %d keys: %v", len(r.GetKvs()), err)
		}
		if before := watch(conn).Events[keys-1].PrevKv; len(before.GetValue()) != 1<<20 {
			t.Errorf("the last key had %d bytes", len(before.GetValue()))
		}
	}
	c.wantCode(0, "etcd", "compact", "default")
	watch(conns[1]) // deletions at the compacted revision are retained
}
