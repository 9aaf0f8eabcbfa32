package main

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

// compactionsPerWindow is how often etcd's history is compacted.
const compactionsPerWindow = 8

// steady compares overwrites with etcd's while both stores discard history. -duration is the
// window of history that they keep. A store's own time is half of the elapsed time.
func steady(b *bench) {
	b.need(b.etcd)
	window, ranges := b.duration, cmp.Or(b.ranges, defaultRanges)
	flotilla := b.newFlotilla(b.bin, "flotilla", "--gc-window", window.String()).shareMemory()
	stores := [2]*store{flotilla.tolerateTurns(), b.newEtcd().tolerateTurns()}
	for _, s := range stores {
		if s.launch(); !s.isEtcd {
			s.presplit(ranges)
		}
		s.prepare("put")
	}
	compactions := stores[1].keepHistory(window)
	t := b.table(fmt.Sprintf("Flotilla / %s. %s in %d ranges, %s clients, %v of history. Rates are measured in turns, for steady puts as the median of three periods; latency with each store alone.",
		stores[1].name, b.dataset(), ranges, b.concurrency()[1], window),
		"phase", "ops/s", "ratio", "server CPU µs/op", "p99 ms", "errors")
	measure := func(load string, windows float64, periods int) comparison {
		c := comparison{{}, {}}
		for range periods {
			own := time.Duration(windows * float64(window) / 2 / float64(periods))
			inTurns(stores[:], c[:], load, own, b.concurrency()...)
		}
		return c
	}
	row := func(name string, c comparison, p99 string) {
		t.row(name, c.medians(throughput), c.ratio(throughput), c.medians(serverCPU), p99,
			c.failures())
	}
	row("puts into a new store", measure("put", 0.08, 1), "")
	measure("put", 1.17, 1) // until the first versions have been discarded
	puts, gets := measure("put", 1, 3), measure("get", 0.08, 1)
	if n := compactions(); n < compactionsPerWindow {
		b.Fatalf("etcd was compacted only %d times", n)
	}
	b.duration = window / 10
	b.addLatency(puts, stores, "put", b.concurrency()...)
	row("steady puts", puts, puts.medians(p99))
	row("gets right afterwards", gets, "")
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
