package driver

import (
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

const (
	benchNodes   = 1000
	benchRanges  = 1_000_000
	benchLookups = 20_000 // per second
	benchClients = 2 * maxQueued
)

// memoryKV stands in for the system range. Only one driver may use it at a time.
type memoryKV map[string]meta.KeyValue

func (m memoryKV) Get(key []byte, done func([]byte, hlc.Timestamp, error)) {
	done(m[string(key)].Value, m[string(key)].Version, nil)
}

func (m memoryKV) Scan(start, end []byte, limit int, done func([]meta.KeyValue, error)) {
	var rows []meta.KeyValue
	for key, row := range m {
		if key >= string(start) && key < string(end) {
			rows = append(rows, row)
		}
	}
	slices.SortFunc(rows, func(a, b meta.KeyValue) int { return slices.Compare(a.Key, b.Key) })
	done(rows[:min(limit, len(rows))], nil)
}

func (m memoryKV) CompareAndSwap(key, value []byte, expect hlc.Timestamp, done func(bool, error)) {
	swaps := m[string(key)].Version == expect
	if swaps {
		m[string(key)] = meta.KeyValue{Key: key, Value: value, Version: expect + 1}
	}
	done(swaps, nil)
}

func benchKey(i int) []byte { return binary.BigEndian.AppendUint32([]byte{kv.UserPrefix}, uint32(i)) }

// benchReport returns a node's full report. Neighbouring ranges have different leaders.
func benchReport(node int) *metapb.NodeReport {
	r := &metapb.NodeReport{Full: true, Node: &metapb.NodeDescriptor{
		NodeId: uint64(node + 1), StoreId: uint64(node + 1), Life: 1,
		Address:       fmt.Sprintf("node%d:7001", node),
		NewestVersion: uint64(version.Newest),
	}}
	for i := node; i < benchRanges; i += benchNodes {
		d := &metapb.RangeDescriptor{
			RangeId: uint64(i + 2), Start: benchKey(i), End: benchKey(i + 1), Generation: 1,
		}
		for j := range 3 {
			d.Replicas = append(d.Replicas,
				&metapb.Replica{NodeId: uint64((i+j)%benchNodes + 1), ReplicaId: uint64(j + 1)})
		}
		r.Facts = append(r.Facts, &metapb.RangeFact{Descriptor_: d, LeaderNode: uint64(node + 1), Term: 1})
	}
	r.Leaders = uint32(len(r.Facts))
	return r
}

// benchCluster is a Runner whose nodes and clients are goroutines.
type benchCluster struct {
	runner                   *Runner
	leads                    atomic.Bool
	reported, failedReports  atomic.Int64 // reported counts full reports
	answered, refusedLookups atomic.Int64
}

// report sends a node's reports with the timing of package server.
func (c *benchCluster) report(ctx context.Context, full *metapb.NodeReport) {
	heartbeat := &metapb.NodeReport{Node: full.Node, Leaders: full.Leaders}
	for next, pause := heartbeat, rand.N(time.Second); ctx.Err() == nil; {
		<-time.After(pause)
		trying, cancel := context.WithTimeout(ctx, TryTimeout)
		reply, err := c.runner.Report(trying, next)
		cancel()
		switch pause = time.Second; {
		case err != nil:
			c.failedReports.Add(1)
		case reply.GetWantFull():
			next, pause = full, 100*time.Millisecond
		case next == full:
			next = heartbeat
			c.reported.Add(1)
		}
	}
}

// lookUp sends one client's share of the lookups, all of which miss the nodes' caches.
func (c *benchCluster) lookUp(ctx context.Context) {
	const interval = benchClients * time.Second / benchLookups
	<-time.After(rand.N(interval))
	for ticks := time.Tick(interval); ctx.Err() == nil; <-ticks {
		key := benchKey(rand.IntN(benchRanges))
		reply, err := Call(ctx, c.runner, c.runner.Lookup(&adminpb.LookupRequest{
			Start: key, End: []byte{kv.EndPrefix}, Limit: prefetchedRanges, AcceptCached: true,
		}))
		switch {
		case err != nil:
			c.refusedLookups.Add(1)
		case len(reply.GetRanges()) > 0 && reply.GetRanges()[0].GetDescriptor_().Holds(key):
			c.answered.Add(1)
		}
	}
}

// BenchmarkAThousandNodes runs the driver in real time, with 1,000 nodes, a million ranges and
// 20,000 lookups per second, but without a network. Each iteration is five steady seconds and a
// failover, after which the driver starts with an empty directory.
func BenchmarkAThousandNodes(b *testing.B) {
	began, c := time.Now(), &benchCluster{}
	c.runner = newRunner(c.leads.Load, func() time.Duration { return time.Since(began) })
	d := placement.NewDriver(placement.Config{Self: 1, ClusterID: 7, KV: memoryKV{}, MaxPeers: 16})
	c.runner.driver = d
	d.SetActive(true, 0)
	ctx, cancel := context.WithCancel(b.Context())
	var running sync.WaitGroup
	defer running.Wait()
	defer cancel()
	reports := make([]*metapb.NodeReport, benchNodes)
	for i := range reports {
		if reports[i] = benchReport(i); i > 0 { // the first node registers with its report
			joining := proto.CloneOf(reports[i].Node)
			joining.NodeId = 0
			d.Join(&adminpb.JoinRequest{Node: joining}, func(_ *adminpb.JoinReply, err error) {
				if err != nil {
					b.Fatal(err)
				}
			})
		}
	}
	c.leads.Store(true)
	running.Go(func() { _ = c.runner.Run(ctx) })
	for _, r := range reports {
		running.Go(func() { c.report(ctx, r) })
	}
	for range benchClients {
		running.Go(func() { c.lookUp(ctx) })
	}
	complete := func() bool { return c.reported.Load() >= benchNodes }
	wait.For(b, "the full reports", complete)
	const steady = 5 * time.Second
	<-time.After(steady)
	for b.Loop() {
		c.answered.Store(0)
		c.refusedLookups.Store(0)
		<-time.After(steady)
		b.ReportMetric(float64(c.answered.Load())/steady.Seconds(), "lookups/s")
		b.ReportMetric(float64(c.refusedLookups.Load())/steady.Seconds(), "refused-lookups/s")
		failed := time.Now()
		_, _ = Deliver(ctx, c.runner, func(d *placement.Driver, now time.Duration, reply func(int, error)) {
			d.SetActive(false, now)
			c.reported.Store(0)
			reply(0, nil)
		})
		wait.For(b, "the full reports", complete)
		b.ReportMetric(time.Since(failed).Seconds(), "s/failover")
		b.ReportMetric(float64(c.failedReports.Load()), "failed-reports")
	}
}
