package distance

import (
	"fmt"
	"path/filepath"
	"strings"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

var _ = register("migration",
	operation{
		// A cutover polls, and repeats its comparisons until all of them hold at one revision.
		name: "flotilla etcd migrate --cutover, N revisions and leases",
		n:    10, regions: 88, client: 85, growth: 8,
		prepare: func(c *cluster, n int) func() {
			source := c.source(n)
			return func() {
				defer source.Kill()
				from := source.IPs()[0] + bubble.EtcdPort
				name := fmt.Sprint("migrated-", n)
				c.flotilla("", "etcd", "migrate", name, "--from", from, "--cutover", "--quiet-period", "1ms")
				c.wantKeys(name, n)
			}
		},
	},
	operation{
		name: "flotilla etcd export and import, N keys and leases", n: 10, regions: 27, client: 22, growth: 3,
		prepare: func(c *cluster, n int) func() {
			source, file := c.source(n), filepath.Join(c.t.TempDir(), "snapshot")
			return func() {
				defer source.Kill()
				name := fmt.Sprint("imported-", n)
				c.flotilla("", "etcd", "export", "default", file, "--endpoints", source.Endpoints())
				c.flotilla("", "etcd", "import", name, file)
				c.wantKeys(name, n)
			}
		},
	},
	operation{
		name: "flotilla etcd create and compact", regions: 14, client: 17,
		prepare: func(c *cluster, _ int) func() {
			return func() {
				c.flotilla("", "etcd", "create", "new")
				c.flotilla("", "etcd", "compact", "new")
			}
		},
	},
)

// source starts another cluster, which is far from the clients unless the layout is near. Its default
// keyspace stands in for etcd, and has n keys with a lease each.
func (c *cluster) source(n int) *bubble.Site {
	dir := c.t.TempDir() // a node needs a real disk to write a snapshot
	source := c.w.Site("etcd-"+strings.Trim(c.prefix(), "/"), 1,
		func(cfg *server.Config) { cfg.Data, cfg.Machine.Disk = dir+"/d", nil })
	etcd := source.Tools.Etcd(source.IPs()[0], "default")
	c.inParallel(n, func(i int) error {
		lease, err := etcd.LeaseGrant(c.ctx, &pb.LeaseGrantRequest{TTL: 600})
		if err == nil {
			_, err = etcd.Put(c.ctx, &pb.PutRequest{Key: fmt.Append(nil, i), Lease: lease.ID})
		}
		return err
	})
	if c.w.Separate(shortTrip, c.w.Clients, source); c.layout != near {
		c.w.Separate(roundTrip, c.w.Clients, source)
	}
	return source
}

// wantKeys checks a keyspace through its leader, which takes no round trip.
func (c *cluster) wantKeys(keyspace string, n int) {
	etcd := c.site.Tools.Etcd(c.site.IPs()[1], keyspace)
	defer etcd.Conn.Close()
	all, err := etcd.Range(c.ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true})
	c.must(err)
	c.equal("the number of keys", all.Count, n)
}

var _ = register("standby",
	operation{
		// The keyspaces are opened 16 at a time.
		name: "promote a standby, N ranges, keyspaces and keys of a session",
		n:    3, regions: 53, client: 39, growth: 7,
		prepare: func(c *cluster, n int) func() {
			c.wide(n)
			primary := c.w.Site(fmt.Sprint("primary-", n), 1)
			c.nearby(func() { c.follow(primary, n) })
			backup, err := c.w.Clients.OpenBackup(c.ctx, primary.Bucket())
			c.must(err)
			return func() {
				_, err := restore.Promote(c.ctx, c.db, backup, restore.PromoteOptions{})
				c.must(err)
				c.wantKeys(keyspaceName(n-1), 1)
			}
		},
	},
)

// follow makes the cluster a standby of a primary with n keyspaces and n keys in a session, and then
// kills the primary.
func (c *cluster) follow(primary *bubble.Site, n int) {
	for i := range n {
		_, err := primary.Tools.Etcd(primary.IPs()[0], keyspaceName(i)).Put(c.ctx, &pb.PutRequest{Key: one})
		c.must(err)
	}
	s, err := primary.Client().NewSession(c.ctx, time.Hour)
	c.must(err)
	for i := range n {
		_, err := s.Put(c.ctx, fmt.Append(nil, "attached/", i), nil)
		c.must(err)
	}
	agent := primary.StartAgent()
	primary.AwaitBackup()
	standby := c.site.StartStandby(primary, restore.Options{Replace: true})
	_, err = primary.Client().Put(c.ctx, one, nil) // an idle log does not advance
	c.must(err)
	c.site.AwaitCopy(primary)
	agent.Kill()
	primary.Kill()
	_ = standby.Stop() // it reports the interruption
	c.lead(2, "")
}
