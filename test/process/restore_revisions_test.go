package process

import (
	"context"
	"slices"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/test/wait"
)

// etcdRig is a restoreRig that serves the etcd API.
type etcdRig struct {
	*restoreRig
	conn *grpc.ClientConn
}

func startEtcdRig(t *testing.T, dir string, flags ...string) etcdRig {
	t.Helper()
	r := startRestoreRig(t, dir)
	r.Nodes[0].Kill()
	r.Nodes[0].Flags = append(r.Nodes[0].Flags, flags...)
	conn := r.withEtcd()[0]
	r.StartAll()
	return etcdRig{r, conn}
}

// putInKeyspace returns the revision of a put, which creates the keyspace if necessary.
func putInKeyspace(t *testing.T, conn *grpc.ClientConn, name string) (revision int64) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	wait.NoError(t, "a put in "+name, func() error {
		resp, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("k")},
			grpc.CallAuthority(name+".keyspace"))
		revision = resp.GetHeader().GetRevision()
		return err
	})
	return revision
}

// watchKeyspace creates a watch, and returns a function that receives its next response.
func watchKeyspace(t *testing.T, conn *grpc.ClientConn, name string, from int64) func() *pb.WatchResponse {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	t.Cleanup(cancel)
	watch, err := pb.NewWatchClient(conn).Watch(ctx, grpc.CallAuthority(name+".keyspace"))
	if err == nil {
		err = watch.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
			CreateRequest: &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: from},
		}})
	}
	next := func() (resp *pb.WatchResponse) {
		t.Helper()
		if err == nil {
			resp, err = watch.Recv()
		}
		if err != nil {
			t.Fatalf("watch %s from revision %d: %v", name, from, err)
		}
		return resp
	}
	next() // confirms the creation
	return next
}

// wantStartAfter checks that an empty keyspace is at a revision past a time, and checks what its
// watchers see.
func wantStartAfter(t *testing.T, conn *grpc.ClientConn, name string, after time.Time) {
	t.Helper()
	_, first := hashOfKeyspace(t, conn, name)
	if first < after.UnixMicro() {
		t.Errorf("keyspace %s is at revision %d, want at least %d", name, first, after.UnixMicro())
		return
	}
	current := watchKeyspace(t, conn, name, 0)
	if revision := putInKeyspace(t, conn, name); revision != first+1 {
		t.Errorf("keyspace %s: revision %d follows %d", name, revision, first)
	}
	for _, next := range []func() *pb.WatchResponse{
		current, watchKeyspace(t, conn, name, first), watchKeyspace(t, conn, name, first+1),
	} {
		if resp := next(); len(resp.Events) != 1 || resp.Events[0].Kv.ModRevision != first+1 {
			t.Errorf("keyspace %s: a watch returned %v, want the put at %d", name, resp, first+1)
		}
	}
	for _, from := range []int64{1, 3} {
		if resp := watchKeyspace(t, conn, name, from)(); resp.CompactRevision != first {
			t.Errorf("keyspace %s: a watch from revision %d returned %v", name, from, resp)
		}
	}
}

func TestAKeyspaceThatTheBackupLacksRepeatsNoRevision(t *testing.T) {
	long(t)
	dir := t.TempDir()
	old, next := startEtcdRig(t, dir), startEtcdRig(t, dir)
	old.put("k", "v")
	old.ok("backup init")
	old.ok("backup run --once")
	if revision := putInKeyspace(t, old.conn, "read"); revision != 2 {
		t.Errorf("the first put in a cluster that was never restored has revision %d", revision)
	}
	old.Nodes[0].Kill()

	// Clients and administrators reach the new cluster before the restore.
	hashOfKeyspace(t, next.conn, "early-read")
	next.ok("etcd create early-quota --quota 3GiB")
	putInKeyspace(t, next.conn, "early-removed")
	next.ok("etcd rm early-removed")
	began := time.Now()
	next.restore("")
	next.ok("etcd ls", "3.0 GiB")
	next.Nodes[0].Kill()
	next.StartAll()

	if revision := putInKeyspace(t, next.conn, "a-put"); revision < began.UnixMicro() {
		t.Errorf("a put created a keyspace at revision %d", revision)
	}
	next.ok("etcd create quota --quota 1GiB")
	next.ok("etcd create rule --replicas 1")
	for _, name := range []string{"read", "quota", "rule", "early-read", "early-quota", "early-removed"} {
		wantStartAfter(t, next.conn, name, began)
	}
	next.ok("etcd import imported " + writeEtcdSnapshot(t, 10, 10))
	if _, revision := hashOfKeyspace(t, next.conn, "imported"); revision < began.UnixMicro() {
		t.Errorf("an import created a keyspace at revision %d", revision)
	}

	// The restored cluster is lost in turn.
	backup := " --backup " + t.TempDir()
	next.ok("backup init" + backup)
	next.ok("backup run --once" + backup)
	next.ok("backup verify" + backup)
	lost := putInKeyspace(t, next.conn, "later")
	next.Nodes[0].Kill()
	third := startEtcdRig(t, dir)
	third.restore(backup)
	wantStartAfter(t, third.conn, "later", time.UnixMicro(lost+2))
}

// Such a cluster has never needed the version that backups and "flotilla recover" raise it to.
func TestRecoveringRangesRepeatsNoRevisionOfALostKeyspace(t *testing.T) {
	long(t)
	c := newCluster(t, 3)
	conns := c.withEtcd()
	c.StartAll()
	c.eventually("placement", "pause")
	c.Nodes[0].Kill()
	putInKeyspace(t, conns[1], "lost")
	c.Nodes[1].Kill()
	c.Nodes[2].Kill()
	struck := time.Now()
	c.Nodes[0].Start()
	c.eventually("ranges", "recover", "--all", "--keep", "n1", "--gone", "n2,n3", "--save", t.TempDir())
	if revision := putInKeyspace(t, conns[0], "lost"); revision < struck.UnixMicro() {
		t.Errorf("the lost keyspace starts again at revision %d", revision)
	}
}

func TestARestoreInPlaceRepeatsNoRevisionOfALaterKeyspace(t *testing.T) {
	long(t)
	r := startEtcdRig(t, t.TempDir())
	r.put("k", "v")
	r.ok("backup init")
	r.ok("backup run --once")
	r.restore("--prefix k --replace")
	if revision := putInKeyspace(t, r.conn, "later"); revision != 2 {
		t.Errorf("after the restore of a prefix, the first put has revision %d", revision)
	}
	began := time.Now()
	if done := r.restore("--replace"); !slices.Equal(done.KeyspacesRemoved, []string{"later"}) {
		t.Errorf("the restore removed the keyspaces %q", done.KeyspacesRemoved)
	}
	wantStartAfter(t, r.conn, "later", began)
}

func TestARestoreIntoTheSameClusterKeepsRevisionsExactInLua(t *testing.T) {
	long(t)
	r := startEtcdRig(t, t.TempDir())
	putInKeyspace(t, r.conn, "routes")
	r.ok("backup init")
	for _, flags := range []string{"--keyspace routes --replace", "--replace"} {
		last := putInKeyspace(t, r.conn, "routes")
		r.ok("backup run --once")
		r.restore(flags)
		if got := putInKeyspace(t, r.conn, "routes"); got <= last+2 || got >= 1e14 {
			t.Errorf("restore %s: revision %d follows %d, want a jump within 14 digits", flags, got, last)
		}
	}
}
