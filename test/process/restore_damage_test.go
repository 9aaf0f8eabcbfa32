package process

import (
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

func TestUndeleteBringsBackOnlyTheDeletedKeys(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.put("a/1", "old")
	r.put("a/2", "old")
	r.put("a/3", "unwanted")
	r.ok("backup init")
	r.ok("backup run --once --every 1h")
	r.ok("kv del a/3")
	moment := regexp.MustCompile(`--at \d+`).FindString(r.ok("kv del --prefix a/").Stderr)
	undelete := "restore --prefix a/ --undelete " + moment
	r.ok("backup run --once --every 1h")
	session, err := r.admin.NewSession(t.Context(), time.Hour)
	r.check(err)
	_, err = session.Put(t.Context(), []byte("a/lock"), nil)
	r.check(err)
	r.put("a/4", "between")
	r.ok("kv del --prefix a/")
	r.expect(1, undelete, "backup run --once")
	r.ok("backup run --once --every 1h")
	r.put("a/2", "new")
	r.ok(undelete, "2 written, 0 deleted, 1 unchanged", "left out: 1 key")
	r.holds("", "a/1=old a/2=new a/4=between")
}

func TestSalvageIntoACluster(t *testing.T) {
	long(t)
	r, _ := startRestoreSource(t)
	r.put("a/logged", "v")
	r.etcd("orders", kv.VerbRun, &pb.PutRequest{Key: []byte("logged")}, &pb.PutResponse{})
	r.ok("backup run --once --every 1h")
	r.ok("etcd create orders --quota 3GiB")
	for _, flag := range []string{"--dry-run", ""} {
		r.ok("restore --keyspace orders --replace "+flag, fmt.Sprint("change the quota from ", int64(3<<30)), "1 lease with")
	}
	parts, err := filepath.Glob(filepath.Join(r.dir, "backup", "*", "part", "*"))
	r.check(err)
	for _, name := range parts {
		r.check(os.Truncate(name, 10))
	}
	r.expect(1, "restore --prefix a/ --as b/", "--salvage")
	r.expect(1, "restore --prefix a/ --replace --salvage", "would delete")
	r.expect(1, "restore --prefix a/ --as b/ --salvage", "INCOMPLETE", `missing  keys from "a/" before "a0"`)
	r.holds("", "a/1=then a/2=then a/logged=v b/logged=v lock=held")
	r.expect(1, "restore --keyspace orders --as saved --salvage", "INCOMPLETE", "keyspace saved: 1 written",
		"before the end of etcd orders", "check its authentication")
	r.awaitUnhealthy("has ended, but its data is incomplete")
	r.ok("restore --abandon --prefix b/")
	r.awaitUnhealthy("keyspace orders as saved")
	r.ok("restore --abandon --keyspace saved")
	r.ok("health")
}
