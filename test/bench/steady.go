package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// compactionsPerWindow is how often etcd's history is compacted.
const compactionsPerWindow = 8

// steady compares overwrites with etcd's while all stores discard history. -duration is the window
// of history that they keep. The stores share it, so each holds the writes of its own turns.
func steady(b *bench) {
	b.need(b.etcd)
	window, ranges := b.duration, cmp.Or(b.ranges, defaultRanges)
	build := func(bin string) *store {
		s := b.newFlotilla(bin, "flotilla", "--gc-window", window.String()).shareMemory()
		s.Bin = b.bin // all get the same load tool
		return s.tolerateTurns()
	}
	stores := []*store{b.newEtcd().tolerateTurns(), build(b.bin)}
	if slices.Contains(b.beside, besideOther) {
		other, name := b.otherBuild()
		stores = append(stores, build(other))
		stores[2].name = name
	}
	for _, s := range stores {
		if s.launch(); !s.isEtcd {
			s.presplit(ranges)
		}
		s.prepare("put")
	}
	compactions := stores[0].keepHistory(window)
	t := b.table(fmt.Sprintf("%s in %d ranges, %s clients, %v of history. Rates are measured in turns, for steady puts as the median of three periods; latency with each store alone.",
		b.dataset(), ranges, b.concurrency()[1], window),
		"phase", "store", "ops/s", "times etcd", "server CPU µs/op", "p99 ms", "errors")
	measure := func(load string, windows float64, periods int) []series {
		results := make([]series, len(stores))
		for i := range results {
			results[i] = series{}
		}
		for range periods {
			own := time.Duration(windows * float64(window) / float64(len(stores)*periods))
			inTurns(stores, results, load, own, b.concurrency()...)
		}
		return results
	}
	rows := func(phase string, results []series) {
		for i, m := range results {
			t.row(phase, stores[i].name, m.median(throughput), m.ratio(results[0], throughput),
				m.median(serverCPU), m.median(p99), m.sum(failures))
		}
	}
	rows("puts into a new store", measure("put", 0.08, 1))
	measure("put", 1.17, 1) // until the first versions have been discarded
	puts, gets := measure("put", 1, 3), measure("get", 0.08, 1)
	if n := compactions(); n < compactionsPerWindow {
		b.Fatalf("etcd was compacted only %d times", n)
	}
	b.duration = window / 20
	b.addLatency(puts, stores, "put", b.concurrency()...)
	rows("steady puts", puts)
	rows("gets right afterwards", gets)
}

// keepHistory compacts etcd until the section ends. The result counts the compactions so far.
func (s *store) keepHistory(window time.Duration) (compactions func() int) {
	conn, err := grpc.NewClient("passthrough:///"+s.endpoints[0],
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	s.b.must(err)
	ctx, cancel := context.WithCancel(s.b.ctx)
	var group sync.WaitGroup
	s.b.Cleanup(func() { cancel(); group.Wait(); _ = conn.Close() })
	var done atomic.Int64
	group.Go(func() {
		kv, ticks := pb.NewKVClient(conn), time.Tick(window/compactionsPerWindow)
		var revisions []int64
		for ctx.Err() == nil {
			r, err := kv.Range(ctx, &pb.RangeRequest{Key: []byte("hello")})
			revisions = append(revisions, r.GetHeader().GetRevision())
			if len(revisions) > compactionsPerWindow {
				_, err = kv.Compact(ctx, &pb.CompactionRequest{Revision: revisions[0]})
				if revisions = revisions[1:]; err == nil {
					done.Add(1)
				}
			}
			if err != nil && ctx.Err() == nil {
				s.b.Logf("compact etcd: %v", err)
			}
			select {
			case <-ticks:
			case <-ctx.Done():
			}
		}
	})
	return func() int { return int(done.Load()) }
}
