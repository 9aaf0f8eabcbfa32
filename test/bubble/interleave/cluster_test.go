package interleave

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/store/encfs"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// setup is what a seed chooses for a whole run.
type setup struct {
	Nodes, Replicas, RaftWorkers int
	// Maintenance is the period of the ranges' maintenance, Offset the largest difference between
	// the nodes' clocks, and Stall the longest pause.
	Maintenance, Offset, Stall time.Duration

	Faults, Dormant, GC, Encrypted, QuorumReads bool
	// Wide adds so many empty ranges that scans read ahead. Crowded keeps so many other ranges busy
	// that leaders rest.
	Wide, Crowded bool
	// Unfinalized keeps the previous cluster version, as during an upgrade.
	Unfinalized bool
}

// plainSetup is the cheapest cluster.
func plainSetup() setup {
	return setup{Nodes: 3, Replicas: 3, RaftWorkers: 1, Maintenance: time.Second}
}

// chooseSetup rotates the main features, so that the first six seeds include each of them.
func chooseSetup(r *rand.Rand, seed uint64) setup {
	size := [][2]int{{3, 3}, {4, 3}, {5, 5}, {3, 3}, {5, 3}}[seed%5]
	s := setup{
		Nodes: size[0], Replicas: size[1], RaftWorkers: oneOf(r, 1, 2, 4),
		Maintenance: oneOf(r, 20*time.Millisecond, 100*time.Millisecond, time.Second),
		Offset:      []time.Duration{0, 20, 400, 20}[seed%4] * time.Millisecond,
		Stall:       oneOf(r, 0, 0, 600*time.Millisecond, 3*time.Second),
		Faults:      seed/2%2 == 1, Dormant: seed%7 < 4, GC: seed%3 == 0,
		Encrypted: r.IntN(3) == 0, QuorumReads: seed%11 == 4, Wide: seed%8 == 3,
		Unfinalized: seed%6 == 5,
	}
	if s.Dormant || s.GC {
		s.Maintenance = min(s.Maintenance, 100*time.Millisecond)
	}
	s.Crowded = s.Nodes == 3 && !s.Dormant && !s.QuorumReads && !s.Wide && r.IntN(2) == 0
	return s
}

// cluster is the nodes of one run, with their network and disks.
type cluster struct {
	setup
	world *bubble.World
	site  *bubble.Site
	hosts []*bubble.Host // of the workload's clients

	maxSync   map[string]*atomic.Int64 // the longest sync of each node's disk, by address
	wasAsleep atomic.Bool              // some replica has been dormant
}

func startCluster(world *bubble.World, s setup, r *rand.Rand) *cluster {
	c := &cluster{setup: s, world: world, maxSync: map[string]*atomic.Int64{}}
	offsets := make([]time.Duration, s.Nodes)
	for i := range offsets {
		offsets[i] = time.Duration(r.Int64N(int64(s.Offset) + 1))
	}
	c.site = world.Site("n", s.Nodes, bubble.ClockOffsets(offsets...), c.configure)
	for range s.Nodes {
		c.hosts = append(c.hosts, world.Clients.Sibling())
	}
	return c
}

func (c *cluster) configure(cfg *server.Config) {
	cfg.ReplicationFactor, cfg.Shards, cfg.ReadWorkers = c.Replicas, c.RaftWorkers, 4
	cfg.MaintainEvery, cfg.CheckEvery, cfg.QuorumReads = c.Maintenance, time.Second, c.QuorumReads
	if c.Dormant {
		cfg.MaxLoadedReplicas = 1
		cfg.OnDormant = func(replicas int) { c.wasAsleep.CompareAndSwap(false, replicas > 0) }
	}
	if cfg.GCWindow = time.Hour; c.GC {
		cfg.GCWindow = 200 * time.Millisecond // the change log holds back what the checker needs
	}
	if c.Unfinalized {
		cfg.Newest = version.Newest - 1
	}
	if c.Encrypted {
		cfg.StoreKeys, _ = encfs.ParseKeys([]byte(strings.Repeat("5a", 32)))
	}
	if c.maxSync[cfg.Listen] == nil { // only at the first start, when nodes start in turn
		c.maxSync[cfg.Listen] = new(atomic.Int64)
	}
	maxSync := c.maxSync[cfg.Listen]
	cfg.Machine.Disk = errorfs.Wrap(cfg.Machine.Disk, errorfs.InjectorFunc(func(o errorfs.Op) error {
		if d := maxSync.Load(); d > 0 && (o.Kind == errorfs.OpFileSync || o.Kind == errorfs.OpFileSyncData) {
			time.Sleep(rand.N(time.Duration(d)))
		}
		return nil
	}))
}

// changeLatencies draws new latencies for all links and disks.
func (c *cluster) changeLatencies(r *rand.Rand) {
	micros := func(list ...time.Duration) time.Duration { return oneOf(r, list...) * time.Microsecond }
	for i, ip := range c.site.IPs() {
		n := c.site.Nodes[i]
		c.world.Separate(micros(100, 500, 2000), c.world.Clients, n)
		for _, other := range c.site.Nodes[:i] {
			c.world.Separate(micros(100, 500, 2000, 5000), n, other)
		}
		c.maxSync[ip+bubble.NativePort].Store(int64(micros(0, 0, 200, 1000, 1000, 10_000, 40_000)))
	}
}

// injectFaults harms one node or client at a time, until ctx ends.
func (c *cluster) injectFaults(ctx context.Context, r *rand.Rand) {
	upTo := func(d time.Duration) time.Duration { return time.Duration(r.Int64N(int64(d))) }
	for time.Sleep(upTo(time.Second)); ctx.Err() == nil; time.Sleep(upTo(time.Second)) {
		n, other, length := oneOf(r, c.site.Nodes...), oneOf(r, c.site.Nodes...), upTo(700*time.Millisecond)
		switch r.IntN(8) {
		case 0:
			if !n.Running() {
				return // checkNodes reports why
			}
			n.Kill()
			time.Sleep(length)
			n.Launch()
			time.Sleep(time.Second)
		case 1, 2, 3:
			from := oneOf[bubble.Place](r, c.site, c.site, other, c.world.Clients)
			c.world.Cut(n, from)
			time.Sleep(length)
			c.world.Heal(n, from)
		default:
			for range 10 {
				oneOf(r, c.hosts...).Disconnect()
				time.Sleep(length / 10)
			}
		}
	}
}

// checkNodes fails the test if a node has stopped, as it does if its replica differs from the others.
func (c *cluster) checkNodes(t *testing.T) {
	for i, n := range c.site.Nodes {
		if !n.Running() {
			t.Errorf("node %d has stopped: %v", i+1, n.Wait())
		}
	}
}

// extraRanges returns the starts of the ranges that hold no keys of the history.
func (s setup) extraRanges() (keys []string) {
	prefix, n := "", 0
	if s.Wide {
		prefix, n = "b/x", 36
	} else if s.Crowded {
		prefix, n = "~", 72
	}
	for i := range n {
		keys = append(keys, fmt.Sprintf("%s%02d", prefix, i))
	}
	return keys
}
