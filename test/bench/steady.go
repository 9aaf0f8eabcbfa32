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

// compactionsPerWindow is how often the history of etcd and of a keyspace is compacted.
const compactionsPerWindow = 8

// The stores and phases that the README shows.
const (
	steadyNative, steadyKeyspace = "Flotilla, native client", "Flotilla, etcd API"
	steadyPuts, steadyGets       = "sustained puts", "gets right afterwards"
)

// steady compares overwrites with etcd's while all stores discard history. -duration is the window
// of history that they keep. The stores share it, so each holds the writes of its own turns.
func steady(b *bench) {
	b.needDuration(20 * time.Second)
	window, stores := b.duration, b.startSteady()
	var compactions []func() int
	for _, s := range stores {
		if s.protocol == "etcd" {
			compactions = append(compactions, s.keepHistory(window))
		}
	}
	t := b.table(fmt.Sprintf("%s in %d ranges or one keyspace, %s clients, %v of history, %s MiB per Flotilla node. Rates are measured in turns, and latency with each store alone. The sustained puts are the mean of three periods and the gets of nine, with the lowest and highest ratio.",
		b.dataset(), cmp.Or(b.ranges, defaultRanges), b.concurrency()[1], window,
		count(int(b.nodeMemory()>>20))),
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
			t.row(steadyRow(phase, stores[i].name, m, results[0])...)
		}
	}
	rows("puts into a new store", measure("put", 0.08, 1))
	measure("put", 1.17, 1) // until the first versions have been discarded
	puts := measure("put", 1, 3)
	// A GC that falls behind would inflate the rate. The store ran for its share of the window.
	perWindow := mean(puts[1][throughput]) * window.Seconds() / float64(len(stores))
	kept := stores[1].oldVersions() / perWindow
	gets := measure("get", 0.36, 9) // short periods, so that the lowest ratio shows the first seconds
	for _, done := range compactions {
		if n := done(); n < compactionsPerWindow {
			b.Fatalf("etcd or the keyspace was compacted only %d times", n)
		}
	}
	b.duration = window / 20
	b.addLatency(puts, stores, "put", b.concurrency()...)
	rows(steadyPuts, puts)
	rows(steadyGets, gets)
	b.table("Garbage collection of the native keys, at the end of the sustained puts.",
		"measure", "result").row("windows of writes that are not collected", number(kept))
}

// oldVersions returns the number of overwritten versions in a frozen store.
func (s *store) oldVersions() float64 {
	s.thaw()
	defer s.freeze()
	m := series{}
	s.sampleSizes(m, s.Open())
	return m[versions][0] - float64(s.b.records)
}

// startSteady starts and loads the stores of steady. The first is etcd, and the second has
// the native keys.
func (b *bench) startSteady() []*store {
	build := func(name, bin, protocol string) *store {
		s := b.newFlotilla(bin, protocol, "--gc-window", b.duration.String()).withMemory(b.nodeMemory())
		s.name, s.Bin = name, b.bin // all get the same load tool
		return s
	}
	stores := []*store{
		b.newEtcd(), build(steadyNative, b.bin, "flotilla"), build(steadyKeyspace, b.bin, "etcd"),
	}
	if slices.Contains(b.beside, besideOther) {
		other, name := b.otherBuild()
		stores = append(stores, build(name, other, "flotilla"))
	}
	for _, s := range stores {
		if s.tolerateTurns().launch(); s.protocol == "flotilla" {
			s.presplit(cmp.Or(b.ranges, defaultRanges))
		}
		s.prepare("put")
	}
	return stores
}

// steadyRow averages over equally long periods. A median would leave out the period in which the
// compactions fall.
func steadyRow(phase, store string, m, etcd series) []string {
	rate, micros := mean(m[throughput]), 0.0
	for i, perSecond := range m[throughput] {
		micros += m[serverCPU][i] * perSecond / rate / float64(len(m[throughput]))
	}
	ratio, ratios := number(rate/mean(etcd[throughput])), m.ratios(etcd, throughput)
	if low, high := slices.Min(ratios), slices.Max(ratios); low < high {
		ratio += fmt.Sprintf(" (%s to %s)", number(low), number(high))
	}
	return []string{
		phase, store, number(rate), ratio, number(micros), m.median(p99), m.sum(failures),
	}
}

// keepHistory compacts etcd or a keyspace until the section ends. The result counts the compactions
// so far.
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
				s.b.Logf("compact %s: %v", s.name, err)
			}
			select {
			case <-ticks:
			case <-ctx.Done():
			}
		}
	})
	return func() int { return int(done.Load()) }
}
