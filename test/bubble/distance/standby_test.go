package distance

import (
	"fmt"
	"path/filepath"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

var _ = register("standby-commands",
	operation{
		// It takes the cluster offline first, and polls until that has reached all ranges.
		name: "flotilla standby run, the first copy of N ranges", n: 3, regions: 100, client: 80, growth: 20,
		prepare: func(c *cluster, n int) func() {
			p := c.newPair(n)
			return func() {
				p.follow()
				p.kill()
			}
		},
	},
	operation{
		// The wait for the agent's next log file varies as it does for a promotion.
		name: "flotilla standby run, N changes", n: 50, regions: 60, client: 60, growth: 50,
		prepare: func(c *cluster, n int) func() {
			p := c.newPair(1)
			c.nearby(func() { p.follow(); c.lead(2, "") })
			var keys [][]byte
			for i := range n {
				keys = append(keys, fmt.Appendf(nil, "changed/%04d", i))
			}
			return func() {
				var last client.Version
				for _, result := range p.primary.Client().Batch(c.ctx, puts(keys)) {
					c.must(result.Err)
					last = max(last, result.Version)
				}
				wait.For(c.t, "the changes", func() bool {
					time.Sleep(roundTrip)
					return c.site.Mode().GetStandby().GetApplied() >= uint64(last)
				})
				p.kill()
			}
		},
	},
	operation{
		// A scan reads more ranges with each page.
		name: "flotilla standby verify, N ranges", n: 3, regions: 12, client: 15, growth: 6,
		prepare: func(c *cluster, n int) func() {
			p := c.newPair(n)
			c.nearby(func() { p.follow(); c.lead(2, "") })
			return func() {
				c.prints("standby verify --backup "+p.dir, "the standby equals the backup", 1)
				p.kill()
			}
		},
	},
	operation{
		// It takes about 60, and waits up to 2 s for the agent's last log file. That wait varies in the
		// baseline too, so each count varies by 20 in both directions.
		name: "flotilla standby promote --from, N ranges", n: 6, regions: 100, client: 90, growth: 45,
		prepare: func(c *cluster, n int) func() {
			p := c.newPair(n)
			c.nearby(func() { p.follow(); c.lead(2, "") })
			return func() {
				c.prints("standby promote --backup "+p.dir+" --from "+p.primary.Endpoints(), "no write is lost", 1)
				p.kill()
			}
		},
	},
)

// pair is a primary with a running backup, and the cluster as its standby.
type pair struct {
	c         *cluster
	primary   *bubble.Site
	dir       string // of the backup
	processes []*bubble.Process
}

// newPair replaces the cluster, and starts a primary with one node. Both have n ranges with a key in
// each, whose values differ. The primary is far from the clients, unless the layout is near.
func (c *cluster) newPair(n int) *pair {
	c.replace(3)
	_, keys := c.wide(n)
	p := &pair{c: c, primary: c.w.Site(strings.Trim(c.prefix(), "/"), 1), dir: filepath.Join(c.t.TempDir(), "backup")}
	run := func(args ...string) *bubble.Process { return c.start(p.primary, p.primary.Tools, args...) }
	c.nearby(func() {
		for i, key := range keys {
			c.must(run("ranges", "split", "--at", string(key)).Wait())
			_, err := p.primary.Client().Put(c.ctx, key, fmt.Append(nil, "primary-", i))
			c.must(err)
		}
		c.must(run("backup", "init", "--no-encryption", "--backup", p.dir).Wait())
		agent := run("backup", "run", "--backup", p.dir)
		c.awaitOutput(agent, "the base backup is complete", 1)
		p.processes = append(p.processes, agent)
		c.lead(2, "")
	})
	if c.w.Separate(shortTrip, c.w.Clients, p.primary); c.layout != near {
		c.w.Separate(roundTrip, c.w.Clients, p.primary)
	}
	return p
}

// follow starts flotilla standby run, and waits until it has copied the backup and follows its log.
func (p *pair) follow() {
	standby := p.c.start(p.c.site, p.c.w.Clients, "standby", "run", "--replace", "--backup", p.dir)
	p.processes = append(p.processes, standby)
	p.c.awaitOutput(standby, "following the backup", 1)
}

// kill ends the processes and the primary, without waiting for them.
func (p *pair) kill() {
	for _, process := range p.processes {
		process.Abort()
	}
	p.primary.Nodes[0].Abort()
}
