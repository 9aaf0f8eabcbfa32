package process

import (
	"context"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// Every node in turn is stopped with SIGTERM and restarted under load. A node transfers its leaders
// before it exits, so no operation fails.
func TestARollingRestartFailsNoOperation(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.presplit(16, "--key-prefix", "w") // also spreads the leaders
	cl := c.Open()
	w := startWriters(c, cl, 8)
	w.awaitProgress(t, 200, 30*time.Second)

	ctx, stop := context.WithCancel(t.Context())
	var group sync.WaitGroup
	var reads, failed, longest atomic.Int64
	for i := range 8 {
		random := rand.New(rand.NewPCG(uint64(i), 1))
		group.Go(func() {
			for ctx.Err() == nil {
				key, value := w.any(random)
				call, done := context.WithTimeout(t.Context(), 20*time.Second)
				began := time.Now()
				got, err := cl.Get(call, []byte(key))
				done()
				if took := int64(time.Since(began)); took > longest.Load() {
					longest.Store(took)
				}
				if reads.Add(1); err != nil || string(got.Value) != value {
					failed.Add(1)
					t.Logf("get %s: %q, want %q: %v", key, got.Value, value, err)
				}
			}
		})
	}
	for _, p := range c.Nodes {
		before := w.count()
		if err := p.Stop(); err != nil {
			t.Errorf("node %d: %v", p.ID, err)
		}
		w.awaitProgress(t, 100, 30*time.Second)
		p.Start()
		c.AwaitHealthy(60 * time.Second)
		t.Logf("node %d was restarted during %d writes", p.ID, w.count()-before)
	}
	w.awaitProgress(t, 100, 30*time.Second)
	stop()
	group.Wait()
	t.Logf("%d reads, the longest %v", reads.Load(), time.Duration(longest.Load()))
	if writes := w.fails.Load(); writes+failed.Load() != 0 {
		t.Errorf("%d writes and %d reads failed", writes, failed.Load())
	}
	w.verify(t, cl)
}

// A restarted node is live before it has caught up. Rolling restarts written for earlier releases
// rely on --wait alone.
func TestHealthWaitsUntilARestartedNodeHasCaughtUp(t *testing.T) {
	long(t)
	c := startCluster(t, 3)
	c.presplit(200, "--key-prefix", "w")
	w := startWriters(c, c.Open(), 8)
	for _, p := range c.Nodes {
		if err := p.Stop(); err != nil {
			t.Fatal(err)
		}
		w.awaitProgress(t, 2000, time.Minute)
		p.Start()
		if r := c.Flotilla("health", "--wait", "90s"); r.Code != 0 || r.Stderr != "" {
			t.Fatalf("exit %d: %s%s", r.Code, r.Stdout, r.Stderr)
		}
		if err := rolloutProbe(p); err != nil {
			t.Errorf("health passed, but node %d is %v", p.ID, err)
		}
	}
}
