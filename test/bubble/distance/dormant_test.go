package distance

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// docs/operate/sizing.md states these costs. Only the links between the nodes are long.
func TestTheFirstRequestToADormantRange(t *testing.T) {
	bubble.Run(t, func(t *testing.T, w *bubble.World) {
		c := &cluster{t: t, ctx: t.Context(), w: w, doing: "set-up"}
		c.site = w.Site("a", 3, func(cfg *server.Config) {
			cfg.SupportDuration, cfg.MaxLoadedReplicas = time.Second, 1
		})
		db := c.site.Client()
		var keys [][]byte
		for i := range 5 {
			keys = append(keys, fmt.Append(nil, "k", i))
			c.splitAt(string(keys[i]))
			_, err := db.Put(c.ctx, keys[i], nil)
			c.must(err)
		}
		for i, node := range c.site.Nodes {
			for _, earlier := range c.site.Nodes[:i] {
				w.Separate(roundTrip, node, earlier)
			}
		}
		wait.For(t, "the ranges to sleep", func() bool {
			status, _ := ops.Call(c.ctx, db, adminpb.AdminClient.Status, &adminpb.StatusRequest{})
			return status.GetDormant() > uint64(len(keys))
		})
		// The median leaves out the call that opens a connection.
		median := func(call func(key []byte) error) int {
			var trips []int
			for _, key := range keys {
				began := time.Now()
				c.must(call(key))
				trips = append(trips, int(time.Since(began).Round(roundTrip)/roundTrip))
			}
			return slices.Sorted(slices.Values(trips))[len(trips)/2]
		}
		c.doing = "the first requests"
		c.equal("a get", median(func(key []byte) error { _, err := db.Get(c.ctx, key); return err }), 1)
		c.equal("a put", median(func(key []byte) error { _, err := db.Put(c.ctx, key, nil); return err }), 3+1)
	})
}
