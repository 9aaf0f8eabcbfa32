package process

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
)

var clockTime = flag.Duration("process.clockjumps", 20*time.Second,
	"how long to inject wall clock jumps")

// faultClockFile is osclock.FaultFile, which exists only with the faultclock build tag.
const faultClockFile = "FLOTILLA_FAULTCLOCK_FILE"

// faultClockNode builds a node that reads faultClockFile.
func faultClockNode(t *testing.T) string {
	t.Helper()
	dir, err := testcluster.Build("faultclock", func(dir string) error {
		return testcluster.GoBuild(dir, "faultclock", "flotilla-node")
	})
	if err != nil {
		t.Fatal(err)
	}
	return filepath.Join(dir, "flotilla-node")
}

// useFaultClock gives every node a wall clock that skewClock controls. Call it before the cluster
// starts.
func useFaultClock(t *testing.T, c *cluster) {
	t.Helper()
	for _, p := range c.Nodes {
		p.Executable = faultClockNode(t)
		p.Env = []string{faultClockFile + "=" + clockFile(p)}
	}
}

func clockFile(p *process) string { return p.LogPath + ".clock" }

// skewClock offsets the node's wall clock by d. The file is replaced atomically, because a partial
// read would stop the node.
func skewClock(p *process, d time.Duration) {
	p.T.Helper()
	next := clockFile(p) + ".next"
	if err := os.WriteFile(next, []byte(d.String()), 0o600); err != nil {
		p.T.Fatal(err)
	}
	if err := os.Rename(next, clockFile(p)); err != nil {
		p.T.Fatal(err)
	}
}

// awaitLeadership waits until a node leads a range again, which must not depend on its wall clock
// converging with its peers'.
func (c *cluster) awaitLeadership(p *process, when string) {
	c.T.Helper()
	c.poll(fmt.Sprintf("node %d to lead a range (%s)", p.ID, when), func() error {
		c.Run("", "flotilla-loadtest", "spread", "--wait", "2s",
			"--endpoints", strings.Join(c.Endpoints(), ","))
		led, err := p.Metric("flotilla_leaders")
		if err == nil && led == 0 {
			return errors.New("it leads no range")
		}
		return err
	})
}

// Each node in turn has its wall clock moved ten minutes forward or back, is restarted (gracefully
// or by SIGKILL), has its clock corrected, and is restarted again, while clients of all nodes read
// and write. Every history must be linearizable, writes must continue, and the node must lead
// ranges again each time.
func TestHistoriesStayLinearizableWhileOneWallClockJumps(t *testing.T) {
	long(t)
	c := newCluster(t, 3)
	useFaultClock(t, c)
	c.StartAll()
	c.presplit(12)
	seed := *partitionSeed
	if seed == 0 {
		seed = rand.Uint64()
	}
	t.Logf("-process.seed=%d -process.clockjumps=%v", seed, *clockTime)
	random := rand.New(rand.NewPCG(seed, 0))
	r := newRegisters(6)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var group sync.WaitGroup
	for i := range 9 {
		endpoints := c.Endpoints()
		if i%3 != 0 {
			endpoints = endpoints[i/3 : i/3+1]
		}
		cl := c.Open(endpoints...)
		group.Go(func() {
			r.run(ctx, cl, i+1, seed, 3*time.Second, func() bool { return false })
		})
	}
	awaitProgress := func(when string) {
		t.Helper()
		want, end := r.acked.Load()+100, time.Now().Add(30*time.Second)
		for r.acked.Load() < want {
			if time.Now().After(end) {
				t.Fatalf("%s: %d of 100 operations in 30 s", when, 100-(want-r.acked.Load()))
			}
			time.Sleep(10 * time.Millisecond)
		}
	}
	rounds := 0
	for end := time.Now().Add(*clockTime); time.Now().Before(end) || rounds < 2; rounds++ {
		p := c.Nodes[random.IntN(3)]
		jump := 10 * time.Minute
		if (rounds+int(seed))%2 == 0 {
			jump = -jump
		}
		restart := func() {
			if random.IntN(2) == 0 {
				p.Kill()
			} else if err := p.Stop(); err != nil {
				t.Fatal(err)
			}
			p.Start()
		}
		what := func(when string) string {
			return fmt.Sprintf("round %d, node %d, %v: %s", rounds, p.ID, jump, when)
		}
		skewClock(p, jump)
		awaitProgress(what("jump"))
		restart()
		awaitProgress(what("restart with the skewed clock"))
		c.awaitLeadership(p, what("restart with the skewed clock"))
		skewClock(p, 0)
		awaitProgress(what("repair"))
		restart()
		awaitProgress(what("restart with the corrected clock"))
		c.awaitLeadership(p, what("restart with the corrected clock"))
	}
	stop()
	group.Wait()
	c.AwaitHealthy(60 * time.Second)
	t.Logf("%d rounds", rounds)
	r.check(t)
}
