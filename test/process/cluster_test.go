package process

import (
	"flag"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/test/testcluster"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var (
	onlyLong = flag.Bool("process.long", false, "run only the tests that -short skips")
	sample   = flag.Bool("process.sample", false, "repeat similar cases less often, and pace background loads")
)

func TestMain(m *testing.M) {
	defer testcluster.RemoveBuilds()
	m.Run()
}

// quick marks a parallel test that takes a few seconds.
func quick(t *testing.T) {
	t.Helper()
	if *onlyLong {
		t.Skip("SKIPPED with -process.long: -short runs this test")
	}
	t.Parallel()
}

// long marks a parallel test that takes more than a few seconds.
func long(t *testing.T) {
	t.Helper()
	if testing.Short() {
		t.Skip("SKIPPED with -short: -process.long runs this test")
	}
	t.Parallel()
}

type (
	process = testcluster.Node
	result  = testcluster.Result
)

// cluster extends testcluster.Cluster with the helpers of this package.
type cluster struct{ testcluster.Cluster }

// newCluster returns a cluster of n nodes that are not started yet.
func newCluster(t testing.TB, n int, flags ...string) *cluster {
	t.Helper()
	c := &cluster{testcluster.Cluster{T: t}}
	for range n {
		c.Add(flags...)
	}
	return c
}

// startCluster starts n nodes and waits until the cluster is healthy.
func startCluster(t testing.TB, n int, flags ...string) *cluster {
	t.Helper()
	c := newCluster(t, n, flags...)
	c.StartAll()
	return c
}

// poll is like wait.NoError but pauses longer between attempts, and longer still as the wait goes on.
// Use it when each attempt starts a process, which costs about 50 ms of CPU time.
func (c *cluster) poll(what string, try func() error) {
	c.T.Helper()
	pause := 100 * time.Millisecond
	wait.NoError(c.T, what, func() error {
		err := try()
		if err != nil {
			time.Sleep(pause)
			pause = min(pause*5/4, 400*time.Millisecond)
		}
		return err
	})
}
