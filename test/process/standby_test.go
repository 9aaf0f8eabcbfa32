package process

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"

	"github.com/flotilla-kv/flotilla/client"
	model "github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/wait"
)

func TestStandbyRefusalsChangeNothing(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	a.backUp()
	b.wantRefusal("not a standby", b.standby("promote", "--apply")...)
	a.wantRefusal("own backup", b.standby("run", "--replace")...)
	b.wantCode(0, "kv", "put", "own", "1")
	b.wantRefusal("not empty", b.standby("run")...)
	b.wantRefusal("encrypted", b.standby("run", "--replace", "--backup-key", "")...)
	b.wantCode(0, "kv", "del", "own")

	b.follow()
	b.wantCode(0, "health")
	b.wantRefusal("another backup", a.standby("run")...)
	b.wantRefusal("another backup", a.standby("promote", "--apply")...)
	b.wantRefusal("another cluster", b.standby("promote", "--from", b.Endpoints()[0])...)
	b.wantRefusal("standby promote", "mode", "read-write")
	b.wantRefusal("standby promote", "restore", "--abandon")
	b.wantRefusal("standby promote", "restore", "--replace", "--backup", a.backup)

	b.must(b.follower.Stop())
	a.backUp()
	a.must(a.agent.Stop())
	logs, _ := filepath.Glob(a.backup + "/*/log/*")
	a.must(os.Truncate(logs[len(logs)-1], 10))
	b.wantRefusal("--as-is", b.standby("promote", "--apply")...)
	b.wantRefusal("--replace", b.standby("run")...)
	b.wantRefusal("has stopped", "health")
	b.promote("--drill", "--as-is")
	b.wantCode(0, "kv", "get", "touch")
}

func TestStandbyVerificationAndDrills(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	ctx := t.Context()
	a.wantCode(0, "access", "grant", "bob", "read", "value")
	token := strings.TrimSpace(a.Flotilla("access", "token", "bob").Stdout)
	a.backUp()
	b.follow()
	session, err := a.db.NewSession(ctx, time.Hour)
	a.must(err)
	_, err = session.Put(ctx, []byte("attached"), []byte("1"))
	a.must(err)
	_, err = pb.NewLeaseClient(a.etcd).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: 7, TTL: 3600})
	a.must(err)
	a.wantCode(0, "kv", "put", "value", "0")
	a.wantCode(0, "kv", "put", "expiry", "1", "--ttl", "1h")
	a.wantCode(0, "access", "remove", "bob")
	b.awaitVersion(a.touch())
	b.wantCode(0, b.standby("verify")...)

	b.must(b.follower.Stop())
	conn := ops.Conn{Client: b.db}
	holder := mode.New(conn)
	_, err = holder.Read(ctx)
	b.must(err)
	holder.Hold()
	for _, key := range []string{"attached", "expiry", "value"} {
		_, err := b.db.Put(ctx, []byte(key), []byte("1"))
		b.must(err)
	}
	mirror := keyspaces.NewMirror(ctx, conn)
	b.must(mirror.Add(rows.Row{Key: model.LeaseRow(kv.KeyspaceHead("default"), 7), Deleted: true}))
	b.must(mirror.Finish())
	b.wantRefusal("4 differences", b.standby("verify")...)
	b.must(holder.Recover(ctx))
	b.wantRefusal("first copy", b.standby("promote", "--apply")...)
	b.must(holder.Release(ctx, func(*metapb.ModeRecord) {}))
	b.follow()
	b.wantCode(0, b.standby("verify")...)

	b.promote("--drill")
	if _, err := b.db.Put(ctx, []byte("value"), nil); err == nil {
		t.Error("an earlier holder can still write")
	}
	bob, err := client.Open(ctx, b.Endpoints(), client.WithToken(token))
	if err == nil {
		defer bob.Close()
		_, err = bob.Get(ctx, []byte("value"))
	}
	if !errors.Is(err, client.ErrDenied) {
		t.Errorf("a revoked token got %v", err)
	}
	b.wantCode(0, "kv", "put", "drill", "1")
	b.follow("--replace")
	b.wantCode(0, b.standby("verify")...)
	if notes, _ := filepath.Glob(a.backup + "/note-promoted-*"); len(notes) > 0 || a.mode().SetBy != "" {
		t.Errorf("the drill has left %v, and the primary is %s", notes, a.mode().Summary)
	}
}

func TestAStandbysSnapshotOutlastsCompactions(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	a.backUp()
	b.follow()
	ctx, etcd, conn := t.Context(), pb.NewKVClient(a.etcd), ops.Conn{Client: b.db}
	compact := func() {
		put, err := etcd.Put(ctx, &pb.PutRequest{Key: []byte("k")})
		a.must(err)
		_, err = etcd.Compact(ctx, &pb.CompactionRequest{Revision: put.Header.Revision})
		a.must(err)
		b.awaitVersion(a.touch())
	}
	compact()
	snapshot, err := bulk.ClusterNow(ctx, conn)
	b.must(err)
	for range 3 { // each takes several maintenance steps
		compact()
	}
	head := kv.KeyspaceHead("default")
	export := bulk.Export(ctx, conn.Raw(),
		bulk.ExportOptions{Start: head, End: kv.KeyspaceEnd(head), At: snapshot})
	_, err = export.Next()
	b.must(errors.Join(err, export.Close()))
}

func TestAnOfflineRestoreIsAtomicForClients(t *testing.T) {
	long(t)
	a, _ := startSites(t, 1, nil)
	const keys = 30_000
	fill := func(value string) {
		var input strings.Builder
		for i := range keys {
			fmt.Fprintf(&input, "k%05d\t%s\n", i, value)
		}
		if r := a.FlotillaInput(input.String(), "kv", "import", "-"); r.Code != 0 {
			t.Fatal(r.Stderr)
		}
	}
	a.wantCode(0, "ranges", "split", "--at", "k15")
	fill("saved")
	a.backUp()
	args := []string{"restore", "--backup", a.backup, "--replace", "--at", fmt.Sprint(a.touch())}
	fill("later")
	a.backUp()
	a.wantCode(0, "mode", "read-only", "--reason", "a test")

	ctx, cancel := context.WithCancel(t.Context())
	var reader sync.WaitGroup
	defer reader.Wait()
	defer cancel()
	reader.Go(func() {
		for ctxtime.Sleep(ctx, time.Millisecond) == nil {
			_ = a.db.View(ctx, func(r client.Reader) error {
				got, err := r.GetAll([]byte("k00000"), fmt.Appendf(nil, "k%05d", keys-1))
				if err == nil && !bytes.Equal(got[0].Value, got[1].Value) {
					t.Errorf("a client saw %q and %q", got[0].Value, got[1].Value)
				}
				return err
			})
		}
	})
	a.agent.Signal(syscall.SIGSTOP) // the restore waits for it
	first := a.spawn(args...)
	a.awaitOutput("mode", "being restored")
	first.Kill()
	a.agent.Signal(syscall.SIGCONT)
	a.wantRefusal("offline", "health")
	a.wantCode(0, args...)
	if got := a.wantCode(0, "kv", "get", "k00000"); !strings.Contains(got, "saved") ||
		a.mode().Summary != "read-only (a test)" {
		t.Errorf("the key has %q, and the cluster is %s", got, a.mode().Summary)
	}
}

func TestARefusedOfflineRestoreLeavesTheClusterOpen(t *testing.T) {
	long(t)
	a, _ := startSites(t, 1, nil)
	a.wantCode(0, "kv", "put", "k", "saved")
	a.wantCode(0, "backup", "run", "--backup", a.backup, "--once", "--every", "1h")
	a.wantCode(0, "kv", "put", "k", "not saved")
	a.wantRefusal("lacks the writes", "restore", "--backup", a.backup, "--replace")
	a.wantCode(0, "kv", "put", "k", "later")
}

// The promotion's version is then below the moment of the reopening.
func TestAPromotionStopsAPrimaryThatWasReopenedBeforeIt(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	a.backUp()
	b.follow()
	a.agent.Signal(syscall.SIGSTOP)
	planned := b.spawn(append(b.standby("promote"), b.planned()...)...)
	a.awaitOutput("mode", "no client has written")
	a.wantCode(0, "mode", "read-write", "--force")
	if planned.Cmd.Wait() == nil {
		t.Fatal("the planned promotion succeeded")
	}
	a.wantCode(0, "kv", "put", "lost", "1")
	b.promote("--apply")
	b.wantRefusal("did not stop first", append(b.standby("promote"), b.planned()...)...)

	a.agent.Signal(syscall.SIGCONT)
	a.awaitOutput("mode", "its standby may be serving")
}

func TestFailbackKeepsWritesThatOnlyTheOldPrimaryHas(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	a.wantCode(0, "backup", "run", "--once", "--every", "13h", "--backup", a.backup) // holds no history
	a.wantCode(0, "kv", "put", "unsaved", "1")
	b.backUp()
	a.wantRefusal("--skip-backup-check", a.standby("run", "--replace")...)
	a.wantCode(0, "kv", "get", "unsaved")

	a.follow("--replace", "--skip-backup-check")
	a.follow("--replace")
	a.follower.AwaitLog("the first copy is complete", wait.Timeout) // although the other process runs
}

func TestAStandbyCopiesTheBackupsOfEachRelease(t *testing.T) {
	long(t)
	forEachBackupFixture(t, func(t *testing.T, fixture string) {
		r := startRestoreRig(t, fixture, "boss")
		site := &pairedSite{cluster: r.cluster, t: t, env: r.Wrapper[1:]}
		site.spawn("standby", "run").AwaitLog("following the backup", wait.Timeout)
		r.ok("standby verify")
		r.ok("standby promote --drill")
		r.holds("app/", "app/empty= app/lock=held app/name=Grace")
	})
}

func TestAForgedPromotionFailsHealthButStopsNoClient(t *testing.T) {
	long(t)
	a, _ := startSites(t, 1, nil)
	a.backUp()
	r, err := ops.Call(t.Context(), a.db, adminpb.BackupsClient.BackupRecords,
		&adminpb.BackupRecordsRequest{})
	a.must(err)
	name := fmt.Sprintf("note-promoted-%s-%016x-%016x", r.Backups[0].Record.Timeline, a.touch(), 0)
	a.must(os.WriteFile(filepath.Join(a.backup, name), nil, 0o600))
	a.awaitOutput("status", "invalid MAC")
	a.wantRefusal("invalid MAC", "health")
	a.touch()
}

func TestReopeningAfterAFinishedPromotionLasts(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	a.backUp()
	b.follow()
	b.promote(b.planned()...)
	a.wantCode(0, "mode", "read-write", "--force")
	a.agent.AwaitLog("the cluster was reopened", wait.Timeout)
	a.touch()
}

func TestTheServicesUserOutlastsADrill(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	service := b.user("service")
	a.backUp()
	b.follower = b.spawn(b.standby("run", "--certs", service)...)
	b.follower.AwaitLog("not a cluster administrator", wait.Timeout)
	b.wantCode(0, "access", "grant", "service", "admin", "--all")
	b.awaitVersion(a.touch())
	b.wantCode(0, "access", "revoke", "service", "admin", "--all")
	version := a.touch()
	b.wantCode(exitDenied, "mode", "--certs", service)
	b.wantCode(0, "access", "grant", "service", "admin", "--all")
	b.awaitVersion(version)
	b.wantCode(0, b.standby("verify")...)
	b.promote("--drill")
	b.wantCode(0, "access", "grant", "tester", "admin", "--all")
	b.follow("--replace")
	if users := b.wantCode(0, "access", "ls", "--certs", service); strings.Contains(users, "tester") {
		t.Errorf("a user of the drill remains:\n%s", users)
	}

	a.wantCode(0, "access", "grant", "service", "admin", "--all")
	b.awaitVersion(a.touch())
	a.wantCode(0, "access", "remove", "service")
	b.awaitVersion(a.touch())
	if users := b.wantCode(0, "access", "ls"); strings.Contains(users, "service") {
		t.Errorf("a user whom the primary has removed remains:\n%s", users)
	}
}

func TestAPromotionWithoutTheBackupSaysThatThePrimaryServes(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	a.backUp()
	b.follow()
	for range 2 {
		r := b.Flotilla("standby", "promote", "--apply", "--as-is", "--backup", t.TempDir())
		if r.Code != 0 || !strings.Contains(r.Stdout, "still serves if it runs") ||
			!strings.Contains(r.Stdout, "list the lost writes only after that") {
			t.Errorf("got %+v", r)
		}
	}
}

func TestADrillIsBackedUpOnlyOnceItIsKept(t *testing.T) {
	long(t)
	a, b := startSites(t, 1, nil)
	a.backUp()
	b.follow()
	b.promote("--drill")
	b.wantCode(0, "mode", "read-write")
	b.wantRefusal("drill", "backup", "run", "--once", "--backup", b.backup)
	keep := b.spawn("mode", "read-write", "--force")
	keep.AwaitLog("ends the drill", wait.Timeout)
	b.backUp()
}
