package process

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/test/testcluster"
)

var writeFixture = flag.Bool("process.write-backup-fixture", false,
	"write the backup fixture of the current format, if there is none")

// backupFixtures holds an encrypted backup of each format, with its key, as the first release with
// that format wrote it, and one from the commit of each release. Every later release must read them
// all. Never regenerate one.
const backupFixtures = "testdata/backups"

// forEachBackupFixture calls test with a copy of each fixture's directory, whose key is private.
func forEachBackupFixture(t *testing.T, test func(t *testing.T, dir string)) {
	run := func(name string) {
		t.Run(name, func(t *testing.T) {
			dir := filepath.Join(t.TempDir(), name)
			noError(t, os.CopyFS(dir, os.DirFS(filepath.Join(backupFixtures, name))))
			noError(t, os.Chmod(filepath.Join(dir, "key"), 0o600))
			test(t, dir)
		})
	}
	for version := 1; version <= format.Version; version++ {
		run(fmt.Sprint("format-", version))
	}
	for _, release := range releasesSince(thirdRelease) {
		run(release)
	}
}

// The fixture has two base backups. The last writes are only in the log, and the file "before"
// holds the version of the write before them.
func TestWriteBackupFixture(t *testing.T) {
	if !*writeFixture {
		t.Skip("SKIPPED without -process.write-backup-fixture")
	}
	ctx, dir := t.Context(), t.TempDir()
	r := startRestoreRig(t, dir, "root")
	order := func(key, value string, lease int64) {
		r.etcd("orders", kv.VerbRun,
			&pb.PutRequest{Key: []byte(key), Value: []byte(value), Lease: lease}, &pb.PutResponse{})
	}
	r.ok("access grant role:writers read,write app/")
	r.ok("access grant ann role:writers")
	token := r.ok("access token ann --ttl 876000h").Stdout // 100 years
	r.ok("etcd create orders --quota 2GiB")
	r.ok("etcd create orders --replicas 1 --require region=eu")
	r.etcd("orders", kv.VerbRun, &pb.LeaseGrantRequest{ID: 7, TTL: 600}, &pb.LeaseGrantResponse{})
	order("leased", "tea", 7)
	session, err := r.admin.NewSession(ctx, time.Hour, client.WithSessionName("worker"))
	r.check(err)
	_, err = session.Put(ctx, []byte("app/lock"), []byte("held"))
	r.check(err)
	r.put("app/empty", "")
	r.put("app/name", "Ada")
	r.put("bin/\x00\xfe", "\x01\xff")
	r.ok("quota set team/ 1GiB")
	r.ok("quota set measured/ none")
	r.ok("quota set removed/ 1MiB")
	r.ok("backup init")
	r.ok("backup run --once --every 1h")
	order("plain", "coffee", 0)
	before := r.put("app/gone", "soon")
	r.ok("backup run --once --every 1h --base-interval 1s")
	r.put("app/name", "Grace")
	r.ok("kv del app/gone")
	r.ok("quota set team/small/ 1MiB")
	r.ok("quota rm removed/")
	order("plain", "cocoa", 0)
	r.ok("backup run --once --every 1h")
	r.ok("backup verify", "compared 1 base backup")

	r.check(os.WriteFile(filepath.Join(dir, "token"), []byte(token), 0o600))
	r.check(os.WriteFile(filepath.Join(dir, "before"), fmt.Appendln(nil, uint64(before)), 0o600))
	// CopyFS never overwrites a file.
	r.check(os.CopyFS(filepath.Join(backupFixtures, fmt.Sprint("format-", format.Version)), os.DirFS(dir)))
}

func TestBackupsOfEachFormatAreReadable(t *testing.T) {
	quick(t)
	forEachBackupFixture(t, func(t *testing.T, dir string) {
		before := strings.TrimSpace(textOf(t, filepath.Join(dir, "before")))
		export := "restore --prefix app/ --format tsv --out -"
		for line, want := range map[string]string{
			"backup verify":                          "compared 1 base backup",
			"backup history plain --keyspace orders": `"coffee" at revision`,
			export:                                   "app/empty\t\napp/name\tGrace\n",
			export + " --at " + before:               "app/empty\t\napp/gone\tsoon\napp/name\tAda\n",
		} {
			args := append(strings.Fields(line),
				"--backup", filepath.Join(dir, "backup"), "--backup-key", filepath.Join(dir, "key"))
			r := testcluster.Run(t, "", testcluster.Binary(t, "flotilla"), args...)
			if r.Code != 0 || !strings.Contains(r.Stdout, want) {
				t.Errorf("%s: exit code %d, and the output lacks %q:\n%s%s", line, r.Code, want, r.Stdout, r.Stderr)
			}
		}
	})
}

func TestBackupsOfEachFormatRestore(t *testing.T) {
	long(t)
	forEachBackupFixture(t, func(t *testing.T, dir string) {
		r := startRestoreRig(t, dir, "boss")
		r.restore("")
		r.holds("", "app/empty= app/lock=held app/name=Grace bin/\x00\xfe=\x01\xff")
		ann := r.connect(client.WithToken(strings.TrimSpace(textOf(t, filepath.Join(dir, "token")))))
		_, err := ann.Get(t.Context(), []byte("app/name"))
		r.check(err)
		r.ok("access ls", "role:writers", "root")
		r.ok("placement rules get", "etcd orders", "region=eu")
		r.ok("etcd ls", "2.0 GiB")
		all := &pb.RangeResponse{}
		r.etcd("orders", kv.VerbAsk, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}}, all)
		if len(all.Kvs) != 2 || !isNewLease(all.Kvs[0].Lease) || string(all.Kvs[1].Value) != "cocoa" {
			t.Errorf("the keyspace holds %v", all.Kvs)
		}
		sessions := r.sessions()
		if len(sessions) != 1 || sessions[0].Name != "worker" {
			t.Fatalf("the sessions are %+v", sessions)
		}
		_, err = r.admin.EndSession(t.Context(), sessions[0].ID)
		r.check(err)
		r.holds("app/", "app/empty= app/name=Grace")
		if hasQuotas(filepath.Base(dir)) {
			r.wantFixtureQuotas(t, r.admin)
		}
	})
}
