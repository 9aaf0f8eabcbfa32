package server

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// With a budget of a few values, nearly every call is refused or made to wait at some point. Each
// write must still be applied once, and each watcher must get every change in order.
func TestScarceMemoryLosesAndRepeatsNothing(t *testing.T) {
	t.Parallel()
	clients, rounds := 6, 4
	if testing.Short() {
		clients = 4 // the watched bytes grow with the square, and the race detector checks each
	}
	r, api := apiNode(t, func(cfg *Config) { cfg.ClientBytes, cfg.Etcd = 2<<20, "127.0.0.1:0" })
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	db, err := client.Open(ctx, r.n.endpoints())
	noErrors(t, err)
	defer func() { _ = db.Close() }()
	conn, err := rpc.Dial(r.n.s.etcdAddr())
	noErrors(t, err)
	defer func() { _ = conn.Close() }()
	etcd, key, value := pb.NewKVClient(conn), []byte("k"), make([]byte, 300<<10)
	began, err := db.Put(ctx, key, value)
	first, etcdErr := etcd.Put(ctx, &pb.PutRequest{Key: key, Value: value})
	noErrors(t, err, etcdErr)

	var mu sync.Mutex
	var written []uint64
	seen := make([][]uint64, 2*clients)
	var group errgroup.Group
	for i := range clients {
		for range rounds {
			group.Go(func() error {
				version, err := db.Put(ctx, key, value)
				_, readErr := api.Read(ctx, &apipb.ReadRequest{Keys: keysOf("a", "k")})
				_, etcdErr := etcd.Put(ctx, &pb.PutRequest{Key: key, IgnoreValue: true, PrevKv: true})
				mu.Lock()
				defer mu.Unlock()
				written = append(written, uint64(version))
				return errors.Join(err, readErr, etcdErr)
			})
		}
		group.Go(func() error {
			for b, err := range db.Watch(ctx, key, nil, client.AfterVersion(began)) {
				for _, e := range b.Events {
					seen[i] = append(seen[i], uint64(e.Version))
				}
				if err != nil || len(seen[i]) >= clients*rounds {
					return err
				}
			}
			return nil
		})
		group.Go(func() error {
			watch, err := api.Watch(ctx, &apipb.WatchRequest{Span: prefixOf("k"), After: uint64(began)})
			for own := &seen[clients+i]; err == nil && len(*own) < clients*rounds; {
				var m *apipb.WatchResponse
				m, err = watch.Recv()
				for _, e := range m.GetEvents() {
					*own = append(*own, e.Version)
				}
			}
			return err
		})
		group.Go(func() error {
			return watchRevisions(ctx, conn, key, first.Header.Revision+1, int64(clients*rounds))
		})
	}
	noErrors(t, group.Wait())
	slices.Sort(written)
	for i := range seen {
		if !slices.Equal(seen[i], written) {
			t.Errorf("watcher %d got %v, want %v", i, seen[i], written)
		}
	}
	last, err := etcd.Range(ctx, &pb.RangeRequest{Key: key})
	noErrors(t, err)
	if got := last.Kvs[0].Version; int(got) != 1+clients*rounds || r.n.memory.Stats().Refused == 0 {
		t.Errorf("the etcd key was written %d times; the budget is %+v", got, r.n.memory.Stats())
	}
	wait.For(t, "idle watches to hold next to nothing", func() bool {
		return r.n.memory.Stats().Reserved < membudget.Small
	})
}

// watchRevisions checks that a key changes in each of n revisions.
func watchRevisions(ctx context.Context, conn *grpc.ClientConn, key []byte, from, n int64) error {
	watch, err := pb.NewWatchClient(conn).Watch(ctx)
	if err != nil {
		return err
	}
	err = watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: key, StartRevision: from, PrevKv: true},
	}})
	for next := from; err == nil && next < from+n; {
		var m *pb.WatchResponse
		m, err = watch.Recv()
		for _, e := range m.GetEvents() {
			if e.Kv.ModRevision != next || e.PrevKv == nil {
				return fmt.Errorf("got revision %d, want %d with its previous value", e.Kv.ModRevision, next)
			}
			next++
		}
	}
	return err
}

// A batch keeps only the value that it may return, however much its conditions name.
func TestConditionsOnLargeValuesNeedMemoryForOne(t *testing.T) {
	t.Parallel()
	r, api := apiNode(t)
	value := strings.Repeat("v", 1000)
	api.write(putOf("a", value), putOf("b", value), putOf("c", value))
	for expect, want := range map[kv.Expect]kv.Code{
		kv.ExpectAbsent: kv.CodeConflict, kv.ExpectExists: kv.CodeOK,
	} {
		batch := &kv.Request{Verb: kv.VerbAtomic, ResponseLimit: uint32(len(value))}
		for _, key := range keysOf("a", "b", "c") {
			batch.Ops = append(batch.Ops,
				kv.Op{Key: kv.UserKey(nil, key), Value: []byte(value), Expect: expect})
		}
		got, err := r.n.submit(t.Context(), batch)
		if err != nil || got.Code != want || want == kv.CodeConflict && string(got.Value) != value {
			t.Errorf("condition %d: got %+v, %v", expect, got, err)
		}
	}
}

func TestCallThatGetsNoMemoryInTimeIsRefusedAsOverloaded(t *testing.T) {
	t.Parallel()
	r, _ := apiNode(t)
	web := &http.Client{Transport: &http.Transport{}} // other tests close the default connections
	defer web.CloseIdleConnections()
	put := func(timeout string) int {
		request, err := http.NewRequestWithContext(t.Context(), http.MethodPut,
			"http://"+r.n.s.APIAddr()+"/v1/keys/k?timeout="+timeout,
			strings.NewReader(strings.Repeat("v", 2*membudget.Small)))
		noErrors(t, err)
		response, err := web.Do(request)
		noErrors(t, err)
		noErrors(t, response.Body.Close())
		return response.StatusCode
	}
	all := r.n.memory.ConnOf(t.Context()).BatchClaim(membudget.Call)
	all.Add(r.n.memory.Stats().Limit)
	if code := put("50ms"); code != http.StatusTooManyRequests {
		t.Errorf("without memory, the status is %d", code)
	}
	all.Release()
	if code := put("1m"); code != http.StatusNoContent {
		t.Errorf("with memory, the status is %d", code)
	}
}
