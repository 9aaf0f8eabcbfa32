package process

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

// Duration and seed of the tests that record histories.
var (
	partitionTime = flag.Duration("process.partitions", 15*time.Second,
		"how long to inject partitions")
	partitionSeed = flag.Uint64("process.seed", 0, "seed for faults and clients (0: random)")
)

// startApart starts n nodes, each in its own network namespace. CLI commands run in the hub.
func startApart(t *testing.T, n int, flags ...string) (*cluster, *network) {
	t.Helper()
	net := newNetwork(t, n)
	c := &cluster{testcluster.Cluster{T: t, Wrapper: within(net.hub())}}
	var join []string
	for i := 1; i <= n; i++ {
		dir := t.TempDir()
		p := &process{
			T: t, ID: i, Wrapper: within(net.of(i)),
			Listen: net.address(i, "7001", ":"), HTTP: net.address(i, "7081", ":"),
			Data: filepath.Join(dir, "data"), LogPath: filepath.Join(dir, "log"),
		}
		p.Flags = []string{"start", "--listen", p.Listen, "--http", p.HTTP, "--data", p.Data, "--insecure"}
		if i == 1 {
			p.Flags = append(p.Flags, "--init")
		} else {
			p.Flags = append(p.Flags, "--join", strings.Join(join, ","))
		}
		p.Flags = append(p.Flags, flags...)
		join = append(join, p.Listen)
		c.Nodes = append(c.Nodes, p)
	}
	c.StartAll()
	return c, net
}

// presplit splits the registers' keys into ranges and spreads the leaders.
func (c *cluster) presplit(ranges int, flags ...string) {
	c.T.Helper()
	r := c.Run("", "flotilla-loadtest", append([]string{
		"presplit", "--ranges", fmt.Sprint(ranges), "--spread",
		"--endpoints", strings.Join(c.Endpoints(), ","),
	}, flags...)...)
	if r.Code != 0 {
		c.T.Fatalf("presplit: %s", r.Stderr)
	}
}

// openIn opens a client that connects from a namespace.
func (c *cluster) openIn(space string, endpoints ...string) *client.Client {
	c.T.Helper()
	cl, err := client.Open(c.T.Context(), endpoints,
		client.WithDialOptions(grpc.WithContextDialer(dial(space))))
	if err != nil {
		c.T.Fatal(err)
	}
	c.T.Cleanup(func() { _ = cl.Close() })
	return cl
}

// fault is a reversible failure of a node.
type fault struct {
	name     string
	do, undo func()
	cut      int // the node that is fully isolated, or 0
}

// nemesis injects and heals faults until the time is up. Most phases last about as long as failure
// detection takes; some are much longer.
func nemesis(
	t *testing.T, random *rand.Rand, lasts time.Duration, cut *atomic.Int64, next func() fault,
) {
	t.Helper()
	count := map[string]int{}
	for end := time.Now().Add(lasts); time.Now().Before(end); {
		phase := func() time.Duration {
			if random.IntN(3) == 0 {
				return time.Duration(400+random.IntN(2600)) * time.Millisecond
			}
			return time.Duration(20+random.IntN(480)) * time.Millisecond
		}
		f := next()
		f.do()
		cut.Store(int64(f.cut))
		time.Sleep(phase())
		cut.Store(0)
		f.undo()
		time.Sleep(phase())
		count[f.name]++
	}
	t.Logf("faults: %v", count)
}

// anyFault picks the next fault for one of three nodes, or for a pair.
func (c *cluster) anyFault(random *rand.Rand, net *network) fault {
	i := 1 + random.IntN(3)
	j := 1 + (i+random.IntN(2))%3
	p := c.Nodes[i-1]
	switch x := random.IntN(100); {
	case x < 55:
		return fault{"cut off", func() { net.cutOff(i) }, func() { net.joinAgain(i) }, i}
	case x < 75:
		return fault{"pair", func() { net.part(i, j) }, func() { net.rejoin(i, j) }, 0}
	case x < 90:
		return fault{
			"stopped", func() { p.Signal(syscall.SIGSTOP) }, func() { p.Signal(syscall.SIGCONT) }, 0,
		}
	default: // the node resumes with stale state, after the rest of the cluster has moved on
		return fault{
			"cut off and stopped",
			func() { net.cutOff(i); p.Signal(syscall.SIGSTOP) },
			func() { p.Signal(syscall.SIGCONT); time.Sleep(20 * time.Millisecond); net.joinAgain(i) }, i,
		}
	}
}

// Nodes are isolated, partitioned pairwise or paused at random. Each node has local clients, which
// can reach no other node while it is isolated; other clients use any node.
func TestHistoriesStayLinearizableWhileLeadersAreCutOff(t *testing.T) {
	long(t)
	c, net := startApart(t, 3)
	c.presplit(12)
	seed := *partitionSeed
	if seed == 0 {
		seed = rand.Uint64()
	}
	t.Logf("-process.seed=%d -process.partitions=%v", seed, *partitionTime)
	random := rand.New(rand.NewPCG(seed, 0))

	r := newRegisters(6)
	var cut atomic.Int64
	ctx, stop := context.WithCancel(t.Context())
	var group sync.WaitGroup
	for i, p := range c.Nodes {
		for k := range 2 {
			pinned := c.openIn(net.of(i+1), p.Listen)
			group.Go(func() {
				r.run(ctx, pinned, 10*(i+1)+k, seed, time.Second, func() bool {
					return cut.Load() == int64(i+1)
				})
			})
		}
		free := c.openIn(net.hub(), c.Endpoints()...)
		group.Go(func() {
			r.run(ctx, free, i+1, seed, 5*time.Second, func() bool { return false })
		})
	}
	nemesis(t, random, *partitionTime, &cut, func() fault { return c.anyFault(random, net) })
	stop()
	group.Wait()
	c.AwaitHealthy(60 * time.Second)
	t.Logf("%d reads were served by an isolated node", r.cutReads.Load())
	if r.acked.Load() < 200 {
		t.Errorf("only %d operations were acknowledged: the scenario was not exercised", r.acked.Load())
	}
	r.check(t)
}

// The variant that needs no root: nodes are paused with SIGSTOP and resume with their sockets,
// leases and clocks unchanged.
func TestHistoriesStayLinearizableWhileLeadersAreStopped(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.presplit(12)
	seed := *partitionSeed
	if seed == 0 {
		seed = rand.Uint64()
	}
	t.Logf("-process.seed=%d", seed)
	random := rand.New(rand.NewPCG(seed, 0))
	r := newRegisters(6)
	var cut atomic.Int64
	ctx, stop := context.WithCancel(t.Context())
	var group sync.WaitGroup
	for i := range 6 {
		cl := c.Open(c.Nodes[i%3].Listen)
		group.Go(func() {
			r.run(ctx, cl, i+1, seed, 3*time.Second, func() bool { return false })
		})
	}
	nemesis(t, random, 10*time.Second, &cut, func() fault {
		p := c.Nodes[random.IntN(3)]
		return fault{
			"stopped", func() { p.Signal(syscall.SIGSTOP) }, func() { p.Signal(syscall.SIGCONT) }, 0,
		}
	})
	stop()
	group.Wait()
	c.AwaitHealthy(60 * time.Second)
	if r.acked.Load() < 200 {
		t.Errorf("only %d operations were acknowledged: the scenario was not exercised", r.acked.Load())
	}
	r.check(t)
}
