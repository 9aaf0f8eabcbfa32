package process

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/rpc"
)

// The ceilings of server.MemoryPlan add up to more than a node of 512 MiB has. It must survive a
// load that fills the largest of them together.
func TestLargeCallsBesideFullWatchesAndCaches(t *testing.T) {
	if !*memoryAll { // not parallel, because it uses all cores
		t.Skip("SKIPPED without -memory.all: make process-alone runs this test")
	}
	r := newMemoryRig(t)
	r.fillCaches(t)
	var shed []pb.Watch_WatchClient
	for _, address := range r.etcd {
		shed = append(shed, r.fillWatches(t, address))
	}
	r.ordinaryCallsKeepTheWatches(t)
	var resuming errgroup.Group
	resuming.Go(func() error { return resumeAfterShedding(t.Context(), shed[0], r.etcd[0]) })
	call := together(slices.Concat(r.nativeCalls(), r.apiCalls(), r.etcdCalls())).prepare()
	caller := func(ctx context.Context, i int, pause func()) error {
		err := call(ctx, i, pause)
		if strings.Contains(fmt.Sprint(err), "accepts no watches at present") {
			return errRefused
		}
		return err
	}
	for _, slow := range []bool{false, true} {
		r.flood(t, caller, slow)
		for i, group := range r.groups {
			if kills, err := group.Kills(); kills > 0 || err != nil {
				t.Fatalf("node %d was killed for lack of memory (%v)", i+1, err)
			}
		}
	}
	if r.total(t, "flotilla_client_memory_evictions_total") == 0 {
		t.Fatal("no watches were shed")
	}
	r.check(resuming.Wait())
}

// resumeAfterShedding waits for a stream to end, and then opens a watcher as etcd's client does. That
// repeats it after Unavailable, and gives up after any other refusal.
func resumeAfterShedding(ctx context.Context, old pb.Watch_WatchClient, address string) error {
	conn, err := rpc.Dial(address)
	if err != nil {
		return err
	}
	defer func() { _ = conn.Close() }()
	for err == nil {
		_, err = old.Recv()
	}
	refusals := -1
	for ; status.Code(err) == codes.Unavailable; refusals++ {
		time.Sleep(100 * time.Millisecond)
		var stream pb.Watch_WatchClient
		if stream, err = pb.NewWatchClient(conn).Watch(ctx); err == nil {
			_ = stream.Send(createWatcher(0)) // Recv returns the cause
			var reply *pb.WatchResponse
			if reply, err = stream.Recv(); reply.GetCanceled() {
				return errors.New(reply.GetCancelReason())
			}
		}
	}
	if err == nil && refusals == 0 {
		return errors.New("the node accepted a watch stream while it was shedding")
	}
	return err
}

func createWatcher(i int) *pb.WatchRequest {
	create := &pb.WatchCreateRequest{Key: fmt.Appendf(nil, "idle/%d", i)}
	return &pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{CreateRequest: create}}
}

// ordinaryCallsKeepTheWatches makes large calls one at a time, for which no watch must yield.
func (r *memoryRig) ordinaryCallsKeepTheWatches(t *testing.T) {
	conn, err := rpc.Dial(r.etcd[0])
	r.check(err)
	defer func() { _ = conn.Close() }()
	etcd, value := pb.NewKVClient(conn), noise(1_500_000)
	for i := range largeValues {
		_, err = etcd.Put(t.Context(), &pb.PutRequest{Key: largeKey(i), Value: value})
		r.check(err)
		_, err = etcd.Range(t.Context(), &pb.RangeRequest{Key: largeKey(0), RangeEnd: largeKey(5)},
			grpc.MaxCallRecvMsgSize(memoryLimit))
		r.check(err)
		_, err = r.db.Get(t.Context(), largeKey(i))
		r.check(err)
	}
	if n := r.total(t, "flotilla_client_memory_evictions_total"); n > 0 {
		t.Errorf("ordinary calls closed %v connections", n)
	}
}

// fillCaches writes and reads enough rows to fill their leader's row cache, the entry caches and the
// memtables. The rig's large values have filled the block caches.
func (r *memoryRig) fillCaches(t *testing.T) {
	value := noise(16 << 10)
	var group errgroup.Group
	group.SetLimit(16)
	for i := range 4000 {
		group.Go(func() error {
			key := fmt.Appendf(nil, "rows/%04d", i)
			_, err := r.db.Put(t.Context(), key, value)
			if err == nil {
				_, err = r.db.Get(t.Context(), key)
			}
			return err
		})
	}
	r.check(group.Wait())
	t.Logf("the row caches hold %.0f bytes", r.total(t, "flotilla_row_cache_bytes"))
}

// fillWatches opens etcd watchers until the node refuses one, and returns their first stream.
func (r *memoryRig) fillWatches(t *testing.T, address string) (first pb.Watch_WatchClient) {
	conn, err := rpc.Dial(address)
	r.check(err)
	t.Cleanup(func() { _ = conn.Close() })
	const perStream = 500
	for open := 0; ; {
		stream, err := pb.NewWatchClient(conn).Watch(t.Context())
		r.check(err)
		if first == nil {
			first = stream
		}
		for i := range perStream {
			_ = stream.Send(createWatcher(open + i)) // Recv returns the cause
		}
		for range perStream {
			if reply, err := stream.Recv(); err != nil || reply.GetCanceled() {
				if refusal := fmt.Sprint(err, reply.GetCancelReason()); !strings.Contains(refusal, "no memory left") {
					t.Fatalf("after %d watchers: %s", open, refusal)
				}
				t.Logf("%d watchers on %s", open, address)
				return first
			}
			open++
		}
	}
}
