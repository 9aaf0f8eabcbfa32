package process

import (
	"flag"
	"fmt"
	"math"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/test/wait"
)

var removedKeyspaces = flag.Int("process.keyspaces", 12, "number of keyspaces to create and remove")

// awaitRangeCount waits for as long as the number of ranges keeps falling.
func (c *cluster) awaitRangeCount(t *testing.T, want int) {
	t.Helper()
	for last := math.MaxInt; last != want; {
		wait.NoError(t, fmt.Sprint(want, " ranges"), func() error {
			r := c.Flotilla("ranges", "ls", "-o", "json")
			now := strings.Count(r.Stdout, "\n")
			if r.Code != 0 || now < want || now >= last {
				return fmt.Errorf("there are %d: %s%s", now, r.Stdout, r.Stderr)
			}
			last = now
			return nil
		})
	}
}

func TestRemovedKeyspacesLeaveNoRange(t *testing.T) {
	long(t)
	c := newCluster(t, 3, "--gc-window", "5s")
	conn := c.withEtcd()[0]
	c.StartAll()
	c.eventually("etcd", "create", "m", "--replicas", "1")
	putInKeyspace(t, conn, "m")

	// Half of the names follow the system range, and half a keyspace with a single replica.
	for i := range *removedKeyspaces {
		name := fmt.Sprintf("%c%d", "az"[i%2], i)
		putInKeyspace(t, conn, name)
		if i < 2 { // users are rows too
			user := &pb.AuthUserAddRequest{Name: "ann", Password: "secret"}
			_, err := pb.NewAuthClient(conn).UserAdd(t.Context(), user, grpc.CallAuthority(name+".keyspace"))
			if err != nil {
				t.Fatal(err)
			}
		}
		c.wantCode(0, "etcd", "rm", name)
	}
	removed := time.Now()
	c.awaitRangeCount(t, 3) // the system range, m and the user keys
	t.Logf("the ranges were gone %v after the last removal", time.Since(removed))
	if list := c.wantCode(0, "etcd", "ls"); strings.Count(list, "\n") != 2 {
		t.Errorf("etcd ls lists removed keyspaces:\n%s", list)
	}
	if resp := watchKeyspace(t, conn, "m", 2)(); len(resp.Events) != 1 {
		t.Errorf("the neighbor's history returned %v", resp)
	}
	wantStartAfter(t, conn, "a0", removed)
	wantStartAfter(t, conn, "z1", removed)
}

func TestWatchesAndBackupsOutliveARemovedKeyspace(t *testing.T) {
	long(t)
	r := startEtcdRig(t, t.TempDir(), "--gc-window", "5s")
	r.ok("backup init")
	agent := (&backedUp{r.cluster, r.Wrapper[1:]}).startAgent()
	r.awaitHold(agent)
	putInKeyspace(t, r.conn, "saved")
	putInKeyspace(t, r.conn, "watched")
	hash, _ := hashOfKeyspace(t, r.conn, "saved")
	moment := r.put("k", "v")

	next := watchKeyspace(t, r.conn, "watched", 0)
	r.ok("etcd rm saved")
	removed := time.Now()
	r.ok("etcd rm watched")
	if resp := next(); len(resp.Events) != 1 || resp.Events[0].Type != mvccpb.Event_DELETE {
		t.Errorf("the watch returned %v, want the deletion", resp)
	}
	// The watch is a use of the name, so it creates a new keyspace when the range is gone.
	if resp := next(); resp.CompactRevision < removed.UnixMicro() {
		t.Errorf("the watch returned %v, want a compaction", resp)
	}
	r.awaitRangeCount(t, 3)

	// The agent has followed the merges, so a later moment is in the same timeline.
	putInKeyspace(t, r.conn, "saved")
	later := fmt.Sprint(uint64(r.put("k", "later")))
	wait.NoError(t, "the backup to catch up", func() error {
		got := r.Flotilla("restore", "--keyspace", "saved", "--as", "later", "--at", later)
		if got.Code != 0 {
			return fmt.Errorf("%s", got.Stderr)
		}
		return nil
	})
	r.restore(fmt.Sprint("--keyspace saved --replace --at ", uint64(moment)))
	if got, _ := hashOfKeyspace(t, r.conn, "saved"); got != hash {
		t.Errorf("the restored keyspace has hash %x, want %x", got, hash)
	}
	expectOneTimeline(t, agent)
}
