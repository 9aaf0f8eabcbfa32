package procedures

import (
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

func TestBackupRestoreAndPromotion(t *testing.T) {
	atEachDistance(t, func(w *world) {
		a, b := w.cluster("a", 3), w.cluster("b", 3)
		w.Separate(w.rtt, a.Site, b.Site)
		app, backup := a.startApplication(), "--backup="+filepath.Join(w.t.TempDir(), "backup")
		a.run("ranges", "split", "--at", string(key(2)))

		w.step("back up")
		a.run("backup", "init", backup, "--no-encryption")
		saved := app.acknowledged.Load()
		a.run("backup", "run", backup, "--once")
		a.check(app)

		w.step("restore")
		b.run("restore", backup)
		b.awaitHealth()
		b.checkKeys(saved)

		w.step("promote a standby")
		agent := a.start("backup", "run", backup)
		standby := b.start("standby", "run", backup, "--replace")
		for b.Mode().GetStandby().GetApplied() == 0 {
			if time.Sleep(time.Second); !standby.Running() || time.Since(w.began) > 5*time.Minute {
				w.t.Fatalf("the standby has no copy:\n%s\nThe agent logged:\n%s", standby.Log(), agent.Log())
			}
		}
		a.check(app)
		b.run("standby", "promote", backup, "--from", a.Endpoints())
		app.stop()
		w.must(standby.Wait())
		b.awaitHealth()
		b.checkKeys(app.acknowledged.Load())
		w.step("done")
	})
}

// A keyspace of another cluster stands in for etcd.
func TestMigrationFromEtcd(t *testing.T) {
	atEachDistance(t, func(w *world) {
		dir, ctx := w.t.TempDir(), w.t.Context() // a node needs a real disk to write a snapshot
		source := w.Site("etcd", 1, func(c *server.Config) { c.Data, c.Machine.Disk = dir+"/d", nil })
		c := w.cluster("a", 3)
		w.Separate(w.rtt, c.Site, source)
		etcd := source.Tools.Etcd(source.IPs()[0], "default")
		lease, err := etcd.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 600})
		w.must(err)
		written := int64(0)
		write := func() {
			_, err := etcd.Put(ctx, &pb.PutRequest{Key: key(written), Value: key(written), Lease: lease.ID})
			w.must(err)
			written++
		}
		write()

		command := []string{"etcd", "migrate", "app", "--from", source.IPs()[0] + bubble.EtcdPort}
		following := c.start(command...)
		for ; !strings.Contains(following.Log(), "ready for cutover"); time.Sleep(writeEvery) {
			if write(); !following.Running() || time.Since(w.began) > 2*time.Minute {
				w.t.Fatalf("the migration is not ready:\n%s", following.Log())
			}
		}
		w.step("cut over")
		c.run(append(command, "--cutover")...)
		w.must(following.Wait())
		c.awaitHealth()

		everything := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}
		want, err := etcd.Range(ctx, everything)
		w.must(err)
		got, err := c.Tools.Etcd(c.IPs()[0], "app", c.GRPCCredentials()).Range(ctx, everything)
		w.must(err)
		if got.Count != written || fmt.Sprint(got.Kvs) != fmt.Sprint(want.Kvs) {
			w.t.Fatalf("the keyspace has %v, want %v", got.Kvs, want.Kvs)
		}
		w.step("done")
	})
}
