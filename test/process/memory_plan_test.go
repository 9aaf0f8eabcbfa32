package process

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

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
	for _, address := range r.etcd {
		t.Logf("%d watchers on %s", r.fillWatches(t, address), address)
	}
	r.ordinaryCallsKeepTheWatches(t)
	caller := together(slices.Concat(r.nativeCalls(), r.apiCalls(), r.etcdCalls())).prepare()
	for _, slow := range []bool{false, true} {
		r.flood(t, caller, slow)
		for i, group := range r.groups {
			if kills, err := group.Kills(); kills > 0 || err != nil {
				t.Fatalf("node %d was killed for lack of memory (%v)", i+1, err)
			}
		}
	}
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

// fillWatches opens etcd watchers until the node refuses one. They stay open unless they are shed.
func (r *memoryRig) fillWatches(t *testing.T, address string) (open int) {
	conn, err := rpc.Dial(address)
	r.check(err)
	t.Cleanup(func() { _ = conn.Close() })
	const perStream = 500
	for {
		stream, err := pb.NewWatchClient(conn).Watch(t.Context())
		r.check(err)
		for i := range perStream {
			create := &pb.WatchCreateRequest{Key: fmt.Appendf(nil, "idle/%d", open+i)}
			request := &pb.WatchRequest_CreateRequest{CreateRequest: create}
			_ = stream.Send(&pb.WatchRequest{RequestUnion: request}) // Recv returns the cause
		}
		for range perStream {
			if reply, err := stream.Recv(); err != nil || reply.GetCanceled() {
				if refusal := fmt.Sprint(err, reply.GetCancelReason()); !strings.Contains(refusal, "no memory left") {
					t.Fatalf("after %d watchers: %s", open, refusal)
				}
				return open
			}
			open++
		}
	}
}
