package distance

import (
	"errors"
	"fmt"
	"strings"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// overRanges measures a command in a cluster with N more ranges. Its output must contain want.
func overRanges(command, want string, regions, client int) operation {
	return operation{
		name: "flotilla " + command + ", N ranges", n: 6, regions: regions, client: client,
		prepare: func(c *cluster, n int) func() {
			c.wide(n)
			return func() { c.prints(command, want, 1) }
		},
	}
}

// prints runs a command whose output must contain a text at least so many times.
func (c *cluster) prints(command, want string, times int) {
	c.t.Helper()
	if output := c.flotilla("", strings.Fields(command)...); strings.Count(output, want) < times {
		c.t.Fatalf("%s: want %q %d times in:\n%s", c.doing, want, times, output)
	}
}

// inParallel calls f for 0 to n-1, over short links.
func (c *cluster) inParallel(n int, f func(int) error) {
	c.nearby(func() {
		errs := make([]error, n)
		var wg sync.WaitGroup
		for i := range n {
			wg.Go(func() { errs[i] = f(i) })
		}
		wg.Wait()
		c.must(errors.Join(errs...))
	})
}

// createKeyspaces makes sure that the keyspaces space-0 to space-N exist, without the last.
func (c *cluster) createKeyspaces(n int) {
	c.inParallel(n, func(i int) error {
		etcd := c.site.Tools.Etcd(c.site.IPs()[1], fmt.Sprint("space-", i))
		defer etcd.Conn.Close()
		_, err := etcd.Put(c.ctx, &pb.PutRequest{Key: []byte("k")})
		return err
	})
}

var _ = register("admin",
	operation{
		name: "flotilla status, N ranges", n: 6, regions: 3, client: 5, manual: "`flotilla status`",
		prepare: overRanges("status", "3 of 3 nodes live", 0, 0).prepare,
	},
	overRanges("health --wait 1m --rollout", "healthy", 3, 5),
	overRanges("nodes ls", "n3", 2, 4),
	overRanges("ranges ls", "wide0006", 4, 5),
	overRanges("ranges show r1", "leader n2", 3, 5),
	overRanges("top --once", "n3", 4, 8),
	overRanges("hot --ranges", "", 3, 5),
	overRanges("events", "split", 3, 5),
	overRanges("placement ops", "", 2, 4),
	operation{
		name: "stop a node, N leaders", n: 6, regions: 3, client: 2,
		prepare: func(c *cluster, n int) func() {
			node := c.loadNode3(n)
			return func() {
				c.must(node.Stop())
				c.equal("whether leaders remain", strings.Contains(node.Log(), "still leading"), false)
			}
		},
	},
)

// loadNode3 lets node 3 serve again, and lead n ranges.
func (c *cluster) loadNode3(n int) *bubble.Node {
	node := c.site.Nodes[2]
	c.nearby(func() {
		if !node.Running() {
			node.Restart()
		}
		c.flotilla("", "health", "--wait", "1m", "--rollout")
	})
	prefix, _ := c.wide(n)
	c.nearby(func() { c.lead(3, prefix) })
	return node
}

func (c *cluster) pause(paused bool) {
	request := &adminpb.PauseRequest{Paused: paused}
	_, err := ops.Call(c.ctx, c.site.Client(), adminpb.AdminClient.Pause, request)
	c.must(err)
}

var _ = register("tenants",
	operation{
		name: "flotilla usage, N quotas", n: 1, regions: 3, client: 5,
		prepare: func(c *cluster, n int) func() {
			c.nearby(func() {
				c.pause(false) // placement must split the prefixes off
				for i := range n {
					c.flotilla("", "quota", "set", fmt.Sprintf("team-%d/", i), "1GiB")
				}
				c.pause(true)
				c.lead(2, "")
			})
			return func() { c.prints("usage", "team-", n) }
		},
	},
	operation{
		name: "flotilla etcd ls, N keyspaces", n: 3, regions: 7, client: 8,
		prepare: func(c *cluster, n int) func() {
			c.createKeyspaces(n)
			return func() { c.prints("etcd ls", "space-", n) }
		},
	},
	operation{
		name: "flotilla usage, N keyspaces", n: 3, regions: 8, client: 9,
		prepare: func(c *cluster, n int) func() {
			c.createKeyspaces(n)
			return func() { c.prints("usage", "8.0 GiB", n) }
		},
	},
	operation{
		name: "flotilla etcd rm, N leases", n: 10, regions: 16, client: 14,
		prepare: func(c *cluster, n int) func() {
			name := fmt.Sprint("leases-", n)
			etcd := c.site.Tools.Etcd(c.site.IPs()[1], name)
			c.inParallel(n, func(int) error {
				_, err := etcd.LeaseGrant(c.ctx, &pb.LeaseGrantRequest{TTL: 600})
				return err
			})
			return func() { c.flotilla("", "etcd", "rm", name) }
		},
	},
)
