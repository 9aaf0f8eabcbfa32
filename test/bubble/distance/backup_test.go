package distance

import (
	"context"
	"encoding/json"
	"fmt"
	"path/filepath"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/backup/agent"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

// A backup waits for several polls of its watch, so its count varies with their phase.
var _ = register("backup",
	operation{
		name: "flotilla backup run --once, N ranges", n: 10, regions: 30, client: 30, growth: 6,
		manual: "`flotilla backup run --once`: 100 ranges",
		prepare: func(c *cluster, n int) func() {
			c.wide(n)
			dir := c.newBackup()
			return func() { c.backUp(dir) }
		},
	},
	operation{
		name: "flotilla backup run --once again, 100 ranges", regions: 32, client: 30,
		prepare: func(c *cluster, _ int) func() {
			_, _, dir := c.backedUp(100)
			c.wide(100)
			return func() { c.backUp(dir) }
		},
	},
	operation{
		name: "flotilla kv import --bulk, N ranges", n: 10, regions: 32, client: 28, growth: 2,
		prepare: func(c *cluster, n int) func() { return c.importRanges(n, "--bulk") },
	},
	operation{
		name: "flotilla restore --prefix, 100 ranges", regions: 56, client: 48,
		manual: "`flotilla restore --prefix`: 100 ranges",
		prepare: func(c *cluster, _ int) func() {
			prefix, keys, dir := c.backedUp(100)
			return c.restore(keys, "--backup", dir, "--prefix", prefix)
		},
	},
	operation{
		name: "flotilla restore, 100 ranges", regions: 86, client: 74,
		prepare: func(c *cluster, _ int) func() {
			_, keys, dir := c.backedUp(100)
			return c.restore(keys, "--backup", dir, "--skip-backup-check")
		},
	},
	// In both layouts, the tools are close to the nodes and far from the object store. This changes
	// the delays, so it comes last.
	operation{
		name: "back up, verify and restore 100 ranges with a distant store", regions: 96, client: 96,
		prepare: func(c *cluster, _ int) func() {
			prefix, keys := c.wide(100)
			c.arrange(near)
			if c.layout != near {
				c.w.Separate(roundTrip, c.site.Tools, c.w.Storage)
			}
			return func() {
				c.must(c.site.Go("tool", c.site.Bucket(), func(ctx context.Context, t bubble.Tool) error {
					return backUpAndRestore(ctx, t, prefix, len(keys))
				}).Wait())
			}
		},
	},
)

var _ = register("restored-keyspaces",
	operation{
		name: "flotilla restore, N keyspaces", n: 3, regions: 106, client: 92, growth: 4,
		prepare: func(c *cluster, n int) func() {
			dir := c.newBackup()
			c.nearby(func() {
				c.putInKeyspaces(n, "1")
				c.backUp(dir)
				c.putInKeyspaces(n, "2")
				c.lead(2, "")
			})
			return func() {
				out := c.flotilla("", "restore", "--replace", "-o", "json", "--backup", dir)
				list := c.field(out, "keyspaces").([]any)
				c.equal("the number of keyspaces", len(list), n)
				for i, k := range list {
					fields := k.(map[string]any)
					c.equal("a keyspace and its writes",
						[]any{fields["name"], fields["written"]}, []any{keyspaceName(i), 1})
				}
			}
		},
	},
)

func backUpAndRestore(ctx context.Context, t bubble.Tool, prefix string, keys int) error {
	if _, err := agent.Run(ctx, t.Client, agent.Config{
		Backup: t.Backup, Logger: t.Logger, Retention: history.Retention{Keep: time.Hour},
		Every: time.Hour,
	}); err != nil {
		return err
	}
	report, err := history.Verify(ctx, t.Backup, history.VerifyOptions{})
	if err != nil || report.ProblemCount > 0 {
		return fmt.Errorf("verify: %+v, %w", report, err)
	}
	o := restore.Options{Scope: restore.Scope{Prefix: prefix}, Replace: true}
	result, err := restore.Run(ctx, t.Client, t.Backup, o)
	if err == nil && result.Unchanged != int64(keys) {
		err = fmt.Errorf("the backup has %d of %d keys", result.Unchanged, keys)
	}
	return err
}

func keyspaceName(i int) string { return fmt.Sprintf("saved-%02d", i) }

func (c *cluster) putInKeyspaces(n int, value string) {
	for i := range n {
		keyspace := c.w.Clients.Etcd(c.site.IPs()[0], keyspaceName(i))
		_, err := keyspace.Put(c.ctx, &pb.PutRequest{Key: []byte("k"), Value: []byte(value)})
		c.must(err)
		c.must(keyspace.Conn.Close())
	}
}

func (c *cluster) newBackup() (dir string) {
	dir = filepath.Join(c.t.TempDir(), "backup")
	c.flotilla("", "backup", "init", "--no-encryption", "--backup", dir)
	return dir
}

func (c *cluster) backUp(dir string) { c.flotilla("", "backup", "run", "--once", "--backup", dir) }

// backedUp is wide, and also returns a backup of the cluster.
func (c *cluster) backedUp(n int) (prefix string, keys [][]byte, dir string) {
	prefix, keys = c.wide(n)
	dir = c.newBackup()
	c.arrange(near) // fake time costs CPU time too
	c.backUp(dir)
	c.arrange(c.layout)
	return prefix, keys, dir
}

// restore overwrites keys, and returns a call that restores them.
func (c *cluster) restore(keys [][]byte, flags ...string) func() {
	var puts []client.Op
	for _, key := range keys {
		puts = append(puts, client.PutOp(key, []byte("2")))
	}
	for _, result := range c.site.Client().Batch(c.ctx, puts) {
		c.must(result.Err)
	}
	return func() {
		out := c.flotilla("", append([]string{"restore", "--replace", "-o", "json"}, flags...)...)
		c.equal("the number of written keys", c.field(out, "written"), len(keys))
	}
}

// field returns a field of a command's JSON output.
func (c *cluster) field(output, name string) any {
	c.t.Helper()
	var object map[string]any
	c.must(json.Unmarshal([]byte(output), &object))
	if object[name] == nil {
		c.t.Fatalf("%s: no field %s in %s", c.doing, name, output)
	}
	return object[name]
}
