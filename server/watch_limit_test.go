package server

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/membudget"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// leaveForWatches takes all but n bytes of the node's memory for watches. It does so as etcd's
// clients, which would otherwise get the reserve for other users.
func (r *testNode) leaveForWatches(t *testing.T, n int) *membudget.Watch {
	t.Helper()
	w, err := r.n.memory.ConnAt(nil).AdmitWatch(membudget.WatchCost{User: etcd.DefaultKeyspace})
	noErrors(t, err)
	s := r.n.memory.WatchStats()
	w.SetExtra(s.Limit - s.Reserved - n)
	return w
}

// watchOpeners returns a function for each way to open an idle watch, which lasts until ctx ends.
func watchOpeners(
	api *apiClient, etcd pb.WatchClient, gateway string,
) map[string]func(context.Context) error {
	key := make([]byte, 4<<10)
	post := func(url, body string) func(context.Context) error {
		return func(ctx context.Context) error {
			request, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(body))
			resp, err := api.web.Do(request)
			if err != nil || resp.StatusCode == http.StatusOK {
				return err
			}
			text, _ := io.ReadAll(resp.Body)
			return errors.Join(errors.New(string(text)), resp.Body.Close())
		}
	}
	create := func(stream pb.Watch_WatchClient, err error) error {
		if err != nil {
			return err
		}
		_ = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: key},
		}}) // Recv returns the error
		resp, err := stream.Recv()
		if resp.GetCanceled() {
			return errors.New(resp.CancelReason)
		}
		return err
	}
	var shared pb.Watch_WatchClient
	return map[string]func(context.Context) error{
		"gRPC": func(ctx context.Context) error {
			w, err := api.Watch(ctx, &apipb.WatchRequest{Span: &apipb.Span{Prefix: key}})
			if err == nil {
				_, err = w.Recv()
			}
			return err
		},
		"HTTP":         post(api.url+"/v1/watch?encoding=text", `{"span":{"prefix":"w"}}`),
		"etcd gateway": post("http://"+gateway+"/v3/watch", `{"create_request":{"key":"dw=="}}`),
		"etcd streams": func(ctx context.Context) error { return create(etcd.Watch(ctx)) },
		"etcd watchers": func(ctx context.Context) (err error) {
			if shared == nil {
				shared, err = etcd.Watch(ctx)
			}
			return create(shared, err)
		},
	}
}

func TestNativeWatchesAreCounted(t *testing.T) {
	t.Parallel()
	r, _ := apiNode(t)
	db, err := client.Open(t.Context(), r.n.endpoints())
	noErrors(t, err)
	watch := func() (err error) {
		for _, err = range db.WatchKey(t.Context(), []byte("k")) {
			break
		}
		return err
	}
	others := r.leaveForWatches(t, -r.n.memory.WatchStats().Limit)
	if err := watch(); !errors.Is(err, client.ErrTooLarge) {
		t.Errorf("a watch on a full node: %v", err)
	}
	others.Release()
	noErrors(t, watch(), db.Close())
	wait.For(t, "the memory to be released", func() bool { return r.n.memory.WatchStats().Reserved == 0 })
}

// A split makes a watch subscribe again, as a new leader does.
func TestAnOpenWatchWaitsForAFullNode(t *testing.T) {
	t.Parallel()
	r, _ := apiNode(t)
	db := openClient(t, r)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	next, stop := iter.Pull2(db.Watch(ctx, nil, nil))
	defer stop()
	batch, err, _ := next()
	noErrors(t, err)
	others := r.leaveForWatches(t, -r.n.memory.WatchStats().Limit)
	r.split(t, 2)
	wait.For(t, "a refusal", func() bool { return r.n.memory.WatchStats().Refused > 0 })
	_, err = db.Put(ctx, []byte("k"), []byte("v"))
	noErrors(t, err)
	others.Release()
	for len(batch.Events) == 0 {
		batch, err, _ = next()
		noErrors(t, err)
	}
}

// Otherwise a watch would keep waiting at a full node after the leader has moved on.
func TestAFullNodeRedirectsWatchesOfRangesThatItDoesNotLead(t *testing.T) {
	t.Parallel()
	nodes := startCluster(t, 3)
	db := openClient(t, nodes...)
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	nodes[0].healthy(t, 3, 0)
	version, err := db.Put(ctx, []byte("k"), []byte("v"))
	noErrors(t, err)
	desc, _, _ := nodes[0].n.table.Route(userKey("k"))
	leads := func(r *testNode) bool { return r.n.table.Leads(ids.RangeID(desc.GetRangeId())) }
	var full *testNode
	wait.For(t, "a leader", func() bool {
		full = nodes[max(slices.IndexFunc(nodes, leads), 0)]
		return leads(full)
	})
	full.leaveForWatches(t, -full.n.memory.WatchStats().Limit)
	handover, began := full.n.table.NewHandover(), time.Now()
	wait.For(t, "the leader to move", func() bool {
		handover.Step(time.Since(began))
		return !leads(full)
	})
	for _, err := range db.WatchKey(ctx, []byte("k"), client.AfterVersion(version)) {
		noErrors(t, err)
		break
	}
}

func TestIdleWatchesCannotExhaustTheNode(t *testing.T) {
	t.Parallel()
	const room, tooMany = 1 << 20, 200
	r, api := apiNode(t, func(cfg *Config) { cfg.Etcd = "127.0.0.1:0" })
	conn, err := rpc.Dial(r.n.s.etcdAddr())
	noErrors(t, err)
	defer func() { _ = conn.Close() }()
	for name, open := range watchOpeners(api, pb.NewWatchClient(conn), r.n.s.etcdAddr()) {
		ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
		others := r.leaveForWatches(t, room)
		opened := 0
		for err = open(ctx); err == nil && opened < tooMany; err = open(ctx) {
			opened++
		}
		if opened < 2 || !strings.Contains(fmt.Sprint(err), membudget.ErrTooManyWatches.Error()) {
			t.Errorf("%s: after %d watches: %v", name, opened, err)
		}
		wait.For(t, name+" to leave the budget for messages", func() bool {
			return r.n.memory.Stats().Reserved < membudget.Small
		})
		api.get("k")
		keepAlive, err := pb.NewLeaseClient(conn).LeaseKeepAlive(ctx)
		noErrors(t, err)
		noErrors(t, keepAlive.Send(&pb.LeaseKeepAliveRequest{ID: 1}))
		_, err = keepAlive.Recv()
		noErrors(t, err)
		cancel()
		others.Release()
		wait.For(t, name+" to release the memory", func() bool {
			return r.n.memory.WatchStats().Reserved < room/2 // the embedded clients keep their streams
		})
	}
}
