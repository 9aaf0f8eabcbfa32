package procedures

import (
	"errors"
	"fmt"
	"path/filepath"
	"testing"

	"go.etcd.io/bbolt"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/server"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

func (c cluster) keyspace(name string) bubble.Etcd {
	return c.Tools.Etcd(c.IPs()[0], name, c.GRPCCredentials())
}

func (c cluster) putIn(name string) int64 {
	c.t.Helper()
	r, err := c.keyspace(name).Put(c.t.Context(), &pb.PutRequest{Key: []byte("k")})
	c.must(err)
	return r.Header.Revision
}

// wantCompacted checks that a watch that resumes after a revision gets an error.
func (c cluster) wantCompacted(name string, seen int64) {
	c.t.Helper()
	stream, err := c.keyspace(name).Watch(c.t.Context())
	c.must(err)
	c.must(stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{Key: []byte("k"), StartRevision: seen + 1},
	}}))
	_, err = stream.Recv() // confirms the creation
	c.must(err)
	if r, err := stream.Recv(); r.GetCompactRevision() == 0 {
		c.t.Errorf("%s: a watch after revision %d got %v, %v", name, seen, r, err)
	}
}

func TestRevisionsRiseAfterLostHistoryAndStayShortWhereTheyCan(t *testing.T) {
	at(t, 0, func(w *world) {
		dir := w.t.TempDir() // a node needs a real disk to write a snapshot
		a := w.cluster("a", 1, func(c *server.Config) { c.Data, c.Machine.Disk = dir+"/d", nil })
		backup, snapshot := "--backup="+filepath.Join(dir, "backup"), filepath.Join(dir, "night.db")
		short := map[string]bool{"plain": true, "ruled": true, "imported": true, "long": false, "removed": false}
		a.run("etcd", "create", "ruled", "--replicas", "1")
		for name := range short {
			a.putIn(name)
		}
		a.run("etcd", "export", "plain", snapshot)
		a.run("backup", "init", backup, "--no-encryption")
		a.run("backup", "run", backup, "--once")
		moment, err := a.Client().Put(w.t.Context(), key(0), nil)
		w.must(err)
		a.run("backup", "run", backup, "--once")
		a.run("restore", backup, "--keyspace=long", "--replace", "--revision=1000000000000000")
		a.run("etcd", "rm", "removed")
		a.run("backup", "run", backup, "--once")

		// The backup lacks the rest.
		a.run("etcd", "rm", "imported")
		a.run("etcd", "import", "imported", snapshot)
		a.run("etcd", "import", "other", snapshot)
		a.wantCompacted("other", a.putIn("plain"))
		seen := map[string]int64{}
		for name := range short {
			seen[name] = a.putIn(name)
		}
		for _, site := range []string{"b", "c"} {
			next := w.cluster(site, 1)
			next.run("restore", backup, fmt.Sprint("--at=", uint64(moment)))
			for name, want := range short {
				next.wantCompacted(name, seen[name])
				got := next.putIn(name)
				if got <= seen[name] || (got <= keyspace.MaxShortRevision) != want {
					t.Errorf("site %s, keyspace %s: revision %d follows %d", site, name, got, seen[name])
				}
				seen[name] = got
			}
			next.wantCompacted("plain", seen["long"])
		}
	})
}

// etcd's own history has no revisions in microseconds, but that of an exported keyspace may.
func TestAnImportFromEtcdHasShortRevisions(t *testing.T) {
	at(t, 0, func(w *world) {
		dir := w.t.TempDir() // a node needs a real disk to write a snapshot
		a := w.cluster("a", 1, func(c *server.Config) { c.Data, c.Machine.Disk = dir+"/d", nil })
		snapshot := filepath.Join(dir, "night.db")
		a.putIn("source")
		a.run("etcd", "export", "source", snapshot)
		seen := a.putIn("source")
		a.run("etcd", "import", "exported", snapshot)
		db, err := bbolt.Open(snapshot, 0o600, nil)
		w.must(err)
		w.must(errors.Join(db.Update(func(tx *bbolt.Tx) error {
			_, err := tx.CreateBucket([]byte("members"))
			return err
		}), db.Close()))
		a.run("etcd", "import", "etcd", snapshot, "--skip-hash-check")
		for name, want := range map[string]bool{"exported": false, "etcd": true} {
			a.wantCompacted(name, seen)
			if got := a.putIn(name); (got <= keyspace.MaxShortRevision) != want {
				t.Errorf("keyspace %s continues at revision %d", name, got)
			}
		}
	})
}
