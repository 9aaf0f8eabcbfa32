package distance

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/clitest"
	"github.com/flotilla-kv/flotilla/internal/hlc/osclock"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// replace gives the operation a new cluster, which node 2 leads. Only commands and site.Client can
// reach it.
func (c *cluster) replace(nodes int, edits ...func(*server.Config)) {
	c.site.Kill()
	support := func(cfg *server.Config) { cfg.SupportDuration = time.Second }
	c.site = c.w.Site(strings.Trim(c.prefix(), "/"), nodes, append(edits, support)...)
	clear(c.split)
	c.pause(true)
}

// start starts a command in the background. The process's log has its output.
func (c *cluster) start(site *bubble.Site, from *bubble.Host, args ...string) *bubble.Process {
	args = append([]string{"--endpoints", site.Endpoints()}, args...)
	return site.Spawn(args[2], func(ctx context.Context, p *bubble.Process) error {
		command := clitest.Command{
			Args: args, Stdin: strings.NewReader(""), Stdout: p, Stderr: p, Dial: from.Dial,
		}
		if code := command.Run(ctx); code != 0 {
			return fmt.Errorf("flotilla %v exited with %d:\n%s", args, code, p.Log())
		}
		return nil
	})
}

// awaitOutput waits until a process has printed a text so many times.
func (c *cluster) awaitOutput(p *bubble.Process, want string, times int) {
	c.t.Helper()
	for began := time.Now(); strings.Count(p.Log(), want) < times; time.Sleep(roundTrip / 10) {
		if !p.Running() || time.Since(began) > wait.Timeout {
			c.t.Fatalf("%s: want %q %d times in:\n%s", c.doing, want, times, p.Log())
		}
	}
}

// logs is like prints, but also searches the standard error.
func (c *cluster) logs(command, want string, times int) {
	c.t.Helper()
	p := c.start(c.site, c.w.Clients, strings.Fields(command)...)
	c.must(p.Wait())
	c.awaitOutput(p, want, times)
}

var _ = register("nodes",
	operation{
		// This takes up to 20 in regions. The limits of this command and the next also allow for one
		// failed operator, whose range then waits for 10 s. One transfer at a time would take 300.
		name: "flotilla nodes drain, N leaders", n: 6, regions: 150, client: 130, growth: 150,
		prepare: func(c *cluster, n int) func() {
			c.flotilla("", "nodes", "undrain", "n3")
			prefix, _ := c.wide(n)
			c.nearby(func() { c.lead(2, ""); c.lead(3, prefix) })
			return c.withPlacement("nodes drain n3 --interval 10ms", "n3 is drained")
		},
	},
	operation{
		name: "flotilla nodes undrain, 60 ranges", regions: 4, client: 5,
		prepare: func(c *cluster, _ int) func() {
			c.wide(60)
			c.flotilla("", "nodes", "drain", "n3", "--no-wait")
			return func() { c.logs("nodes undrain n3", "n3 is active", 1) }
		},
	},
	operation{
		// A node receives 3 replicas at a time at first, and more while that is quick. This takes up to
		// 90 in regions, and one move at a time would take 450.
		name: "flotilla nodes decommission, N replicas", n: 3, regions: 220, client: 130, growth: 220,
		prepare: func(c *cluster, n int) func() {
			c.addSpare(n)
			return c.withPlacement("nodes decommission n3 --interval 10ms", "n3 is decommissioned")
		},
	},
	operation{
		// Each step of the move waits for a tick of the driver, and for a report.
		name: "flotilla ranges relocate, N keys", n: 100, regions: 50, client: 30, growth: 30,
		prepare: func(c *cluster, n int) func() {
			c.addSpare(1)
			prefix, _ := c.wide(1)
			c.fill(prefix+"0000/", n)
			c.nearby(func() { c.lead(2, prefix) })
			id := regexp.MustCompile(`r\d+`).FindString(c.flotilla("", "ranges", "show", "--key", prefix+"0000/"))
			return func() { c.logs("ranges relocate "+id+" n2 n1 n4 --interval 10ms", "OK", 1) }
		},
	},
	operation{
		// The nodes learn the version from their next report, and the command polls until they have.
		name: "flotilla upgrade finalize, N ranges", n: 3, regions: 25, client: 25, growth: 20,
		prepare: func(c *cluster, n int) func() {
			c.replace(3)
			c.wide(n)
			c.nearby(func() { c.lead(2, "") })
			return func() { c.logs("upgrade finalize", fmt.Sprintf("(cluster version %d)", version.Newest), 1) }
		},
	},
	operation{
		name: "flotilla nodes invite", regions: 2, client: 6,
		prepare: func(c *cluster, _ int) func() {
			c.secure()
			for _, node := range c.site.Nodes {
				c.must(copyFile(c.w.Certs(), node.Certs, "ca.key"))
			}
			return func() { c.prints("nodes invite --certs "+c.w.Certs(), "flotilla-join-", 1) }
		},
	},
)

// withPlacement returns a call that resumes placement for the duration of a command, which adds two
// writes to its count. The node's state is changed beforehand, or the balancer would compete for its
// ranges. The count of nodes undrain covers that request.
func (c *cluster) withPlacement(command, want string) func() {
	c.nearby(func() {
		c.flotilla("", append(strings.Fields(command), "--no-wait")...)
		time.Sleep(8 * time.Second) // until the ranges may be moved again
	})
	return func() {
		c.pause(false)
		c.logs(command, want, 1)
		c.pause(true)
	}
}

func copyFile(fromDir, toDir, name string) error {
	data, err := os.ReadFile(filepath.Join(fromDir, name))
	if err != nil {
		return err
	}
	return os.WriteFile(filepath.Join(toDir, name), data, 0o600)
}

// addSpare replaces the cluster with one that has n more ranges, and a fourth node without replicas.
func (c *cluster) addSpare(n int) {
	c.replace(3)
	c.wide(n)
	c.site.AddNode()
	c.nearby(func() {
		c.site.Nodes[3].Start()
		c.lead(2, "")
	})
}

// fill writes n keys with a prefix.
func (c *cluster) fill(prefix string, n int, options ...client.CompareOption) {
	db := c.site.Client()
	c.inParallel(n, func(i int) error {
		_, err := db.PutWith(c.ctx, fmt.Append(nil, prefix, i), one, options...)
		return err
	})
}

var _ = register("clock", clockStep("sync", 65, 50), clockStep("advance", 70, 55))

// clockStep measures a command that moves the cluster time, and N keys that were written with a TTL
// after the system clocks jumped. It checks and rewrites 64 keys at a time, so the larger size adds
// four rounds of a read and a transaction, and a second checkpoint.
func clockStep(verb string, regions, client int) operation {
	return operation{
		name: "flotilla clock " + verb + ", N keys with a TTL", n: 30, regions: regions, client: client, growth: 40,
		prepare: func(c *cluster, n int) func() {
			c.jumpClocks(n)
			return func() {
				c.prints("clock "+verb, fmt.Sprintf("the expiry of %d keys forward by 1h0m0s", n), 1)
				for row, err := range c.site.Client().ScanPrefix(c.ctx, []byte("ttl/")) {
					c.must(err)
					c.equal("the time until a key expires", time.Until(row.Expires).Round(time.Hour), 25*time.Hour)
				}
			}
		},
	}
}

// jumpClocks replaces the cluster with one whose system clocks are an hour ahead of the cluster time,
// and then writes n keys with a TTL.
func (c *cluster) jumpClocks(n int) {
	var jump atomic.Int64
	booted := time.Now().Add(-time.Second)
	c.replace(3, func(cfg *server.Config) {
		cfg.Machine.Clock = func() *osclock.Clock {
			return osclock.NewDrivenOnBoot("boot", func() (wall, monotonic time.Duration) {
				return time.Duration(time.Now().UnixNano() + jump.Load()), time.Since(booted)
			})
		}
	})
	c.nearby(func() {
		c.lead(2, "")
		jump.Store(int64(time.Hour))
		time.Sleep(5 * time.Second)
	})
	c.fill("ttl/", n, client.TTL(24*time.Hour))
}
