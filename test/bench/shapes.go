package main

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
)

// shapeGrowth is the ratio of the two sizes at which a shape is measured.
const shapeGrowth = 10

// A shape is an operation whose cost should not depend on some size N.
type shape struct {
	name, operation string
	n               int
	// isConcurrent means that N is the number of clients. Other shapes have one client.
	isConcurrent bool
	isEtcd       bool // it uses only etcd's API
	nodeFlags    []string
	// prepare creates whatever has size N, and returns the step to repeat.
	prepare func(*fixture) step
}

// A step runs one or more operations for the numbered client, and returns how many.
type step func(client int) (operations int, err error)

// fixture is one shape at one size in one store.
type fixture struct {
	*store
	ctx       context.Context // ends after the measurement, and with it the fixture's watches
	watchers  *sync.WaitGroup
	n         int
	prefix    string
	native    *client.Client
	api, etcd *grpc.ClientConn
}

func (f *fixture) key(format string, args ...any) []byte {
	return fmt.Appendf([]byte(f.prefix), format, args...)
}

// inParallel calls do with each number below n, from up to limit goroutines.
func inParallel(n, limit int, do func(i int) error) error {
	var group errgroup.Group
	group.SetLimit(limit)
	for i := range n {
		group.Go(func() error { return do(i) })
	}
	return group.Wait()
}

func allShapes() []shape { return slices.Concat(nativeShapes(), guideShapes(), etcdShapes()) }

func (o *options) setShapes(list string) error {
	var known []string
	for _, s := range allShapes() {
		known = append(known, s.name)
	}
	o.shapes = split(list)
	for _, name := range o.shapes {
		if !slices.Contains(known, name) {
			return fmt.Errorf("%q is not one of %s", name, strings.Join(known, ", "))
		}
	}
	return nil
}

// shapesSection measures each shape at two sizes. Every store is new and runs alone.
func shapesSection(b *bench) {
	t := b.table(fmt.Sprintf("One run of %v at each size. CPU time is the sum of three nodes, and syncs are their mean.", b.duration),
		"shape", "operation", "N", "store", "CPU µs at N", "at 10 N", "growth", "syncs at N", "at 10 N")
	for _, sh := range allShapes() {
		if len(b.shapes) > 0 && !slices.Contains(b.shapes, sh.name) {
			continue
		}
		for _, start := range b.shapeStores(sh) {
			empty := start()
			smallCPU, smallSyncs := sh.measure(empty, sh.n)
			largeCPU, largeSyncs := sh.measure(empty, shapeGrowth*sh.n)
			empty.discard()
			t.row(sh.name, sh.operation, count(sh.n), empty.name,
				number(smallCPU), number(largeCPU), number(largeCPU/smallCPU),
				number(smallSyncs), number(largeSyncs))
		}
	}
}

// shapeStores returns functions that each start a store, and connect to it.
func (b *bench) shapeStores(sh shape) []func() fixture {
	flotilla := func(name, bin string) fixture {
		s := b.newFlotilla(bin, "etcd", append(fixedRanges(), sh.nodeFlags...)...)
		s.name = name
		api := s.addPorts("--api")
		s.launch()
		return fixture{
			store: s, native: s.Open(), api: b.dial(api[0], link{}), etcd: s.dial(link{}),
		}
	}
	stores := []func() fixture{func() fixture { return flotilla(thisBuild, b.bin) }}
	if slices.Contains(b.beside, besideOther) {
		stores = append(stores, func() fixture {
			bin, name := b.otherBuild()
			return flotilla(name, bin)
		})
	}
	if sh.isEtcd && slices.Contains(b.beside, besideEtcd) {
		stores = append(stores, func() fixture {
			s := b.startEtcd()
			return fixture{store: s, etcd: s.dial(link{})}
		})
	}
	return stores
}

// measure returns the CPU time in microseconds and the syncs of one operation at size n.
func (sh shape) measure(f fixture, n int) (cpuMicros, syncs float64) {
	b := f.b
	ctx, cancel := context.WithCancel(b.ctx)
	f.watchers = &sync.WaitGroup{}
	defer f.watchers.Wait()
	defer cancel()
	f.ctx, f.n, f.prefix = ctx, n, fmt.Sprintf("%s/%d/", sh.name, n)
	repeat, clients := sh.prepare(&f), 1
	if sh.isConcurrent {
		clients = n
	}
	f.awaitIdle()
	defer f.profile(fmt.Sprint(sh.name, " ", n), 0, b.duration)()
	syncsBefore := f.syncs()
	cpuBefore, _ := f.Usage()
	var total atomic.Int64
	began := time.Now()
	b.must(inParallel(clients, clients, func(client int) error {
		for {
			operations, err := repeat(client)
			if total.Add(int64(operations)); err != nil || time.Since(began) >= b.duration {
				return err
			}
		}
	}))
	cpuAfter, _ := f.Usage()
	operations := float64(total.Load())
	cpuMicros = float64((cpuAfter - cpuBefore).Microseconds()) / operations
	b.Logf("%s, %s, N = %s: %s ops/s, %s µs/op", f.name, sh.name, count(n),
		number(operations/time.Since(began).Seconds()), number(cpuMicros))
	return cpuMicros, (f.syncs() - syncsBefore) / operations
}

// syncs returns how often the average node has synced its Raft log.
func (s *store) syncs() float64 {
	metric := "flotilla_raft_log_syncs_total"
	if s.isEtcd {
		metric = "etcd_disk_wal_fsync_duration_seconds_count"
	}
	return s.counter(metric) / float64(len(s.Nodes))
}
