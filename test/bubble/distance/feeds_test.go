package distance

import (
	"fmt"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

var _ = register("feeds",
	operation{
		// A change is printed once all ranges have passed its version, which depends on their timers.
		name: "flotilla kv watch, N ranges with a change each", n: 5, regions: 8, client: 10, growth: 4,
		prepare: func(c *cluster, n int) func() {
			prefix, _ := c.wide(n)
			after, err := c.site.Client().Put(c.ctx, []byte(prefix), nil)
			c.must(err)
			c.wide(n)
			return c.watchCommand(prefix, uint64(after), n)
		},
	},
	operation{
		name: "flotilla kv watch, N changes with a TTL", n: 50, regions: 7, client: 11, growth: 4,
		prepare: func(c *cluster, n int) func() {
			prefix := c.prefix()
			after, err := c.site.Client().Put(c.ctx, []byte(prefix), nil)
			c.must(err)
			c.fill(prefix, n, client.TTL(time.Hour))
			return c.watchCommand(prefix, uint64(after), n)
		},
	},
	operation{
		name: "flotilla backup init", regions: 6, client: 7,
		prepare: func(c *cluster, _ int) func() { return func() { c.newBackup() } },
	},
	operation{
		name: "flotilla backup verify --cluster, N ranges", n: 5, regions: 5, client: 10,
		prepare: func(c *cluster, n int) func() {
			_, _, dir := c.backedUp(n)
			return func() { c.logs("backup verify --cluster --backup "+dir, "OK", 1) }
		},
	},
	operation{
		name: "flotilla backup stop, N ranges", n: 5, regions: 4, client: 6,
		prepare: func(c *cluster, n int) func() {
			_, _, dir := c.backedUp(n)
			return func() { c.logs("backup stop --backup "+dir, "stopped the backup", 1) }
		},
	},
	operation{
		// The command needs no cluster, and reaches a bucket only outside the bubble. These are its
		// calls, from a host that is far from the bucket in both layouts. It downloads 16 files at a time.
		name: "backup changes, N log files in a distant store", n: 4, regions: 22, client: 22, growth: 5,
		prepare: func(c *cluster, n int) func() {
			bucket := c.logFiles(n)
			if c.layout != near {
				c.w.Separate(roundTrip, c.w.Clients, c.w.Storage)
			}
			return func() { c.equal("the number of changes", c.countChanges(bucket), n) }
		},
	},
)

// watchCommand returns a call that runs kv watch until it has printed n changes.
func (c *cluster) watchCommand(prefix string, after uint64, n int) func() {
	return func() {
		p := c.start(c.site, c.w.Clients, "kv", "watch", "-o", "json", "--prefix", prefix,
			"--after-version", fmt.Sprint(after))
		c.awaitOutput(p, prefix, n)
		c.must(p.Stop())
	}
}

// logFiles returns a backup with n changes, each in its own log file.
func (c *cluster) logFiles(n int) *bubble.Bucket {
	source := c.w.Site(strings.Trim(c.prefix(), "/"), 1)
	defer source.Kill()
	defer source.StartAgent().Kill()
	source.AwaitBackup()
	for i := range n {
		_, err := source.Client().Put(c.ctx, fmt.Append(nil, i), one)
		c.must(err)
		source.AwaitBackup()
	}
	return source.Bucket()
}

// countChanges reads the changes of native keys from a backup's log.
func (c *cluster) countChanges(bucket *bubble.Bucket) (changes int) {
	backup, err := c.w.Clients.OpenBackup(c.ctx, bucket)
	c.must(err)
	catalog, err := history.Load(c.ctx, backup)
	c.must(err)
	line := catalog.Timelines[0]
	tail := history.Tail{Backup: backup, Timeline: line.ID, At: line.Logs[0].From}
	tail.Options.Spans = []format.Span{{Start: []byte{kv.UserPrefix}, End: []byte{kv.EndPrefix}}}
	for {
		chunk, err := tail.Next(c.ctx, nil)
		if c.must(err); chunk == nil {
			return changes
		}
		sorted, err := chunk.Sort(c.ctx)
		c.must(err)
		c.must(rows.Each(sorted, func(rows.Row) error { changes++; return nil }))
		tail.At = chunk.End
	}
}
