package distance

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var _ = register("watches",
	operation{
		name: "Go: progress of N ranges to a version", n: 5, regions: 1, client: 1,
		manual: "Confirm that a watch of 50 ranges has reached a version",
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			progress, stop := c.watchWithProgress(prefix)
			v := c.writeElsewhere()
			return func() {
				defer stop()
				c.must(progress.Wait(c.ctx, v))
			}
		},
	},
	operation{
		name: "Go: progress of N ranges to the present", n: 5, regions: 2, client: 2,
		manual: "Confirm that a watch of 50 ranges is current",
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			progress, stop := c.watchWithProgress(prefix)
			return func() {
				defer stop()
				c.must(c.confirm(progress, prefix))
			}
		},
	},
	operation{
		// All but the first miss the node's first round of clocks, and share the next.
		name: "Go: N callers confirm that a watch is current", n: 20, regions: 3, client: 2,
		prepare: func(c *cluster, n int) func() {
			prefix := c.prefix()
			progress, stop := c.watchWithProgress(prefix)
			return func() {
				defer stop()
				c.together(n, func(int) error { return c.confirm(progress, prefix) })
			}
		},
	},
	operation{
		// The leader must also commit the writes that are in flight.
		name: "Go: progress of a busy range to the present", regions: 3, client: 2,
		prepare: func(c *cluster, _ int) func() {
			prefix := c.prefix()
			progress, stop := c.watchWithProgress(prefix)
			ctx, cancel := context.WithCancel(c.ctx)
			var writers sync.WaitGroup
			for i := range 4 {
				key := []byte(c.prefix())
				writers.Go(func() {
					time.Sleep(time.Duration(i) * roundTrip / 4)
					for ctx.Err() == nil {
						_, _ = c.site.Client().Put(ctx, key, nil)
						time.Sleep(roundTrip / 10)
					}
				})
			}
			return func() {
				c.t.Cleanup(writers.Wait)
				defer cancel()
				defer stop()
				c.must(c.confirm(progress, prefix))
			}
		},
	},
)

// watchWithProgress runs a watch in the background, and returns after its first batch.
func (c *cluster) watchWithProgress(prefix string) (progress *client.Progress, stop func()) {
	progress = c.db.NewProgress()
	ctx, cancel := context.WithCancel(c.ctx)
	var running sync.WaitGroup
	running.Go(func() {
		for _, err := range c.db.WatchPrefix(ctx, []byte(prefix), client.WithProgress(progress)) {
			if err != nil && ctx.Err() == nil {
				c.t.Error(err)
			}
		}
	})
	c.must(c.confirm(progress, prefix))
	return progress, func() { cancel(); running.Wait() }
}

func (c *cluster) confirm(progress *client.Progress, prefix string) error {
	now, err := c.db.CurrentVersion(c.ctx, []byte(prefix), client.PrefixEnd([]byte(prefix)))
	if err != nil {
		return err
	}
	return progress.Wait(c.ctx, now)
}

// writeElsewhere returns the version of another client's write, which no watch covers.
func (c *cluster) writeElsewhere() client.Version {
	v, err := c.site.Client().Put(c.ctx, []byte("elsewhere"), nil)
	c.must(err)
	return v
}

// Only the links between the nodes are long.
func TestProgressWakesNoRange(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := &cluster{t: t, ctx: t.Context(), w: w, doing: "set-up"}
		c.site = w.Site("a", 3, func(cfg *server.Config) {
			cfg.SupportDuration, cfg.MaxLoadedReplicas = time.Second, 1
		})
		c.db = c.site.Client()
		const ranges = 5
		for i := range ranges + 1 {
			c.splitAt(fmt.Sprint("k", i))
		}
		for i, node := range c.site.Nodes {
			for _, earlier := range c.site.Nodes[:i] {
				w.Separate(roundTrip, node, earlier)
			}
		}
		progress, stop := c.watchWithProgress("k")
		defer stop()
		dormant := func() uint64 {
			status, _ := ops.Call(c.ctx, c.db, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
			return status.GetDormant()
		}
		wait.For(t, "the ranges to sleep", func() bool { return dormant() > ranges+1 })
		time.Sleep(5 * time.Second) // the watch moves to the dormant replicas
		c.doing = "confirming"
		asleep := dormant()
		for range 5 {
			v, err := c.db.CurrentVersion(c.ctx, nil, nil)
			c.must(err)
			began := time.Now()
			c.must(progress.Wait(c.ctx, v))
			if trips := time.Since(began).Round(roundTrip) / roundTrip; trips > 1 {
				t.Errorf("%d round trips, want at most 1", trips)
			}
			time.Sleep(7 * roundTrip)
		}
		c.equal("dormant ranges", dormant(), asleep)
	})
}
