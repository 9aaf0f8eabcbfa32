package distance

import (
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/server"
)

// Both commands recover 16 ranges at a time, so the larger size adds two windows. They end by waiting
// for the new placement driver, which hides some round trips that overlap with its start.
var _ = register("recover",
	operation{
		name: "flotilla ranges recover --all, N ranges", n: 4, regions: 30, client: 40, growth: 25,
		prepare: func(c *cluster, n int) func() {
			c.loseQuorum(3, n)
			command := "ranges recover --all --keep n1 --gone n2,n3 --save " + c.t.TempDir()
			return func() { c.logs(command, "recovered from the replica on n1", n+3) }
		},
	},
	operation{
		// Each window takes up to 20 in regions. It waits for its slowest range, so that varies.
		name: "flotilla ranges recover --all, N ranges to salvage", n: 4, regions: 150, client: 60, growth: 110,
		prepare: func(c *cluster, n int) func() {
			c.loseQuorum(5, n)
			command := "ranges recover --all --keep n2 --gone n3,n4,n5 --save " + c.t.TempDir()
			return func() { c.logs(command, "n1 has 0 values newer than n2", n) }
		},
	},
	operation{
		name: "flotilla recover, N ranges", n: 4, regions: 9, client: 14, growth: 2,
		prepare: func(c *cluster, n int) func() {
			c.loseQuorum(5, n)
			return func() { c.recoveryPlan() }
		},
	},
	operation{
		name: "flotilla recover --apply, N ranges", n: 4, regions: 35, client: 40, growth: 15,
		prepare: func(c *cluster, n int) func() {
			c.loseQuorum(5, n)
			command := fmt.Sprint("recover --gone n3,n4,n5 --apply ", c.recoveryPlan(), " --save ", c.t.TempDir())
			return func() { c.logs(command, "every key is served", 1) }
		},
	},
)

// loseQuorum replaces the cluster with one that has n more ranges and a replica of each on every node,
// and then removes the last nodes, until a minority remains. They leave the endpoints too, because
// the time to give up on a dead address varies by seconds.
func (c *cluster) loseQuorum(nodes, n int) {
	c.replace(nodes, func(cfg *server.Config) { cfg.ReplicationFactor = nodes })
	c.wide(n)
	c.nearby(func() { c.lead(2, "") })
	for _, node := range slices.Clone(c.site.Nodes[nodes/2:]) {
		c.site.Remove(node)
	}
	time.Sleep(15 * time.Second) // until the others have noticed
}

func (c *cluster) recoveryPlan() (id string) {
	return c.field(c.flotilla("", "recover", "--gone", "n3,n4,n5", "-o", "json"), "id").(string)
}
