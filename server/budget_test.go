//go:build !race && !invariants

// Under the race detector, pools drop entries at random and Pebble runs extra checks, so allocation
// counts are meaningless.

package server

import (
	"context"
	"fmt"
	"runtime"
	"slices"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/test/testport"
)

// allocations returns how often this process allocates during a call of f. Timers and other
// background work add to a count, and on a busy machine they overlap most calls. The result is
// therefore the first percentile. The minimum would miss work that ended after its call.
func allocations(t *testing.T, f func(i int) error) uint64 {
	t.Helper()
	const calls = 300
	counts := make([]uint64, calls)
	var before, after runtime.MemStats
	for i := range counts {
		runtime.ReadMemStats(&before)
		err := f(i)
		runtime.ReadMemStats(&after)
		noErrors(t, err)
		counts[i] = after.Mallocs - before.Mallocs
	}
	slices.Sort(counts)
	return counts[calls/100]
}

// The budgets cover the client and all three nodes, for one request at a time, so nothing is
// amortized by batching. Each is about a tenth above its count. Lower it when a change saves
// allocations.
func TestRequestsStayWithinTheirAllocationBudgets(t *testing.T) { // not parallel: counts allocations
	nodes := startCluster(t, 3, stableLeases, func(cfg *Config) { cfg.Etcd = testport.Draw(t, 1)[0] })
	c, ctx := openClient(t, nodes...), t.Context()
	var etcd []etcdClient
	for _, r := range nodes {
		etcd = append(etcd, etcdAt(t, r.cfg.Etcd))
	}
	etcd[0].put(t, "first", "creates the keyspace")
	eventually(t, "a split", func(ctx context.Context) error {
		_, err := nodes[0].SplitRange(ctx, &adminpb.SplitRangeRequest{Key: userKey("m")})
		return err
	})
	nodes[0].healthy(t, 3, 0)
	value := make([]byte, 256)
	key := func(prefix string, i int) []byte { return fmt.Appendf(nil, "%s%d", prefix, i) }
	commit := func(first, second string) func(int) error {
		return func(i int) error {
			return c.Txn(ctx, func(tx *client.Tx) error {
				tx.Put(key(first, i), value)
				tx.Put(key(second, i), value)
				return nil
			})
		}
	}
	// A third of the etcd calls reach the leader directly, and the quantile selects those.
	for _, r := range []struct {
		name   string
		budget uint64
		call   func(i int) error
	}{
		{"put", 305, func(i int) error { return errorOf(c.Put(ctx, key("a", i), value)) }},
		{"get", 43, func(i int) error { return errorOf(c.Get(ctx, key("a", i))) }},
		{"commit in one range", 345, commit("b", "c")},
		{"commit across ranges", 790, commit("d", "x")}, // the longest, so it varies most
		{"etcd put", 500, func(i int) error {
			return errorOf(etcd[i%3].Put(ctx, &pb.PutRequest{Key: key("a", i), Value: value}))
		}},
		{"etcd range", 215, func(i int) error {
			return errorOf(etcd[i%3].Range(ctx, &pb.RangeRequest{Key: key("a", i)}))
		}},
	} {
		got := allocations(t, r.call)
		if t.Logf("%s: %d allocations", r.name, got); got > r.budget {
			t.Errorf("a %s allocates %d times, and its budget is %d", r.name, got, r.budget)
		}
	}
}
