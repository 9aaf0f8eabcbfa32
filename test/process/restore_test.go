package process

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/backup/target"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// etcd sends a request to a keyspace.
func (r *restoreRig) etcd(name string, verb kv.Verb, request, into proto.Message) {
	r.t.Helper()
	_, err := keyspaces.Call(r.t.Context(), r.admin,
		&kv.Request{Verb: verb, Key: kv.KeyspaceHead(name), Value: keyspace.Encode(request)}, into)
	r.check(err)
}

// watchIsTooOld checks that a watch cannot resume from a version.
func (r *restoreRig) watchIsTooOld(after client.Version) {
	r.t.Helper()
	for batch, err := range r.admin.Watch(r.t.Context(), nil, nil, client.AfterVersion(after)) {
		if !errors.Is(err, client.ErrTooOld) {
			r.t.Errorf("a watch from before the restore got %d events, and the error %v", len(batch.Events), err)
		}
		break
	}
}

func TestFullRestoreIntoANewSecureCluster(t *testing.T) {
	long(t)
	ctx, dir := t.Context(), t.TempDir()
	old, next := startRestoreRig(t, dir, "root"), startRestoreRig(t, dir, "boss", "ann")
	plain := startRestoreRig(t, dir)
	old.ok("access grant role:writers read,write app/")
	old.ok("access grant ann role:writers")
	token := strings.TrimSpace(old.ok("access token ann").Stdout)
	old.ok("etcd create orders --quota 2GiB")
	old.ok("etcd create orders --replicas 1 --require region=eu")
	old.etcd("orders", kv.VerbRun, &pb.LeaseGrantRequest{ID: 7, TTL: 600}, &pb.LeaseGrantResponse{})
	old.etcd("orders", kv.VerbRun, &pb.PutRequest{Key: []byte("o"), Value: []byte("tea"), Lease: 7},
		&pb.PutResponse{})
	session, err := old.admin.NewSession(ctx, time.Hour, client.WithSessionName("worker"))
	old.check(err)
	for _, key := range []string{"app/lock", "app/overwritten"} {
		_, err = session.Put(ctx, []byte(key), []byte("attached"))
		old.check(err)
	}
	large := []byte("\xff\xfflarge") // fills a transaction, so the session needs a second one
	for _, key := range [][]byte{large, append(slices.Clone(large), 'r')} {
		_, err = session.Put(ctx, key, make([]byte, 1<<20))
		old.check(err)
	}
	old.put("app/overwritten", "permanent")
	old.put("secret", "s")
	old.ok("backup init")
	old.ok("backup run --once")
	lost := old.put("app/lost", "after the backup")
	old.Nodes[0].Kill()

	plain.expect(2, "restore", "--skip-access")
	plain.holds("", "")
	next.ok("access grant ann read,write secret")
	next.expect(7, "restore --user ann", "not a cluster administrator")
	next.ok("restore --dry-run", "keys: 2 to write", "keyspace orders: 1 to write", "sessions: 1 with 3 keys")
	next.holds("", "")
	done := next.restore("")
	next.ok("health --wait 1m") // placement hears of the restore's splits in the node's next report
	next.holds("", "app/lock=attached app/overwritten=permanent secret=s")
	if ahead := next.version("secret").Time().Sub(done.Version.Time()); ahead < 10*time.Second {
		t.Errorf("the new versions are only %v past the backup", ahead)
	}
	next.watchIsTooOld(lost)

	// A token outlives the CA, and a new certificate gets the permissions of its name.
	for _, credential := range []client.Option{
		client.WithToken(token), client.WithCertificate(next.certs, "ann"),
	} {
		ann := next.connect(credential)
		_, err := ann.Get(ctx, []byte("app/lock"))
		next.check(err)
		if _, err := ann.Get(ctx, []byte("secret")); !errors.Is(err, client.ErrDenied) {
			t.Errorf("ann read a key outside the restored permissions: %v", err)
		}
	}
	next.ok("access ls", "boss", "root")
	next.ok("placement rules get", "etcd orders", "region=eu")
	next.ok("etcd ls", "2.0 GiB")
	order := &pb.RangeResponse{}
	next.etcd("orders", kv.VerbAsk, &pb.RangeRequest{Key: []byte("o")}, order)
	if len(order.Kvs) != 1 || !isNewLease(order.Kvs[0].Lease) ||
		order.Header.Revision < 1e13 || order.Header.Revision >= 1e14 {
		t.Errorf("the keyspace has %v", order)
	}
	if all := next.sessions(); len(all) != 1 || all[0].ID == session.ID() || all[0].Name != "worker" ||
		all[0].TTL != time.Hour || all[0].Keys != 3 {
		t.Errorf("the sessions are %+v", all)
	}
	_, err = next.admin.EndSession(ctx, next.sessions()[0].ID)
	next.check(err)
	next.holds("", "app/overwritten=permanent secret=s")
	if got := next.ok("kv count").Stdout; got != "2\n" {
		t.Errorf("after the session has ended, the number of keys is %s", got)
	}
	next.expect(4, "restore", "not empty", "--replace")

	own := filepath.Join(dir, "own")
	next.ok("backup init --backup " + own)
	next.ok("backup run --once --every 1h --backup " + own)
	next.ok("restore --prefix secret --replace", "--certs "+next.certs+" --user boss --backup "+own+" ")
}

// isNewLease reports whether a key that was saved with lease 7 now has another one.
func isNewLease(id int64) bool { return id != 0 && id != 7 }

func TestRollingBackAPrefixInPlace(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.startAgent()
	session, err := r.admin.NewSession(t.Context(), time.Hour)
	r.check(err)
	_, err = session.Put(t.Context(), []byte("user/online"), []byte("yes"))
	r.check(err)
	same := r.put("user/1", "Ada")
	r.put("user/2", "Grace")
	good := r.put("user/3", "Edsger")
	r.put("user/2", "wrong")
	r.ok("kv del user/3")
	r.put("user/4", "new")
	r.ok("etcd create empty --quota 1GiB")
	r.awaitBackup(r.put("user0", "neighbor"))
	const before = "user/1=Ada user/2=wrong user/4=new user/online=yes user0=neighbor"
	flags := fmt.Sprintf("--prefix user/ --at %d", uint64(good))

	r.expect(4, "restore "+flags, "not empty", "--replace")
	r.expect(3, "restore --prefix typo/ --as user/ --replace", "has no keys")
	r.expect(3, "restore --keyspace empty --as orders --replace", "has no keys")
	r.ok("restore --replace --dry-run "+flags, "keys: 2 to write, 1 to delete, 1 unchanged")
	r.holds("", before)
	done := r.restore("--replace " + flags)
	r.holds("", "user/1=Ada user/2=Grace user/3=Edsger user/online=yes user0=neighbor")
	if r.version("user/1") != same || r.version("user/2") <= done.Undo {
		t.Error("only the keys that differed must get new versions")
	}
	r.awaitBackup(done.Undo)
	r.restore(fmt.Sprintf("--prefix user/ --replace --at %d", uint64(done.Undo)))
	r.holds("", before)

	r.ok("restore --as old/ "+flags, "left out: 1 key")
	r.holds("old/", "old/1=Ada old/2=Grace old/3=Edsger")
	file := filepath.Join(r.dir, "users.jsonl")
	r.ok("restore --as file/ --out " + file + " " + flags)
	r.ok("kv import --format jsonl " + file)
	r.holds("file/", "file/1=Ada file/2=Grace file/3=Edsger")
	r.check(session.End(t.Context()))
	r.holds("user/online", "")
}

func TestLocksAfterRestoringInPlaceTwice(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.startAgent()
	printer := recipes.NewMutex(r.admin, []byte("printer"))
	lock := func() (*client.Session, *recipes.Held) {
		session, err := r.admin.NewSession(t.Context(), 5*time.Second)
		r.check(err)
		held, err := printer.Lock(t.Context(), session)
		r.check(err)
		return session, held
	}
	// The lock is held at the restored moment, by a process that releases it and keeps running.
	owner, held := lock()
	moment := r.put("k", "then")
	r.check(held.Unlock(t.Context()))
	_, held = lock()
	r.ok("etcd create later")
	r.etcd("later", kv.VerbRun, &pb.PutRequest{Key: []byte("k")}, &pb.PutResponse{})
	r.awaitBackup(r.put("k", "later"))

	var undo client.Version
	for _, removed := range [][]string{{"later"}, nil} {
		done := r.restore(fmt.Sprint("--replace --at ", uint64(moment)))
		if !slices.Equal(done.KeyspacesRemoved, removed) {
			t.Errorf("the keyspaces %q were removed, want %q", done.KeyspacesRemoved, removed)
		}
		if all := r.sessions(); len(all) != 1 || all[0].ID == owner.ID() || all[0].Keys != 1 {
			t.Fatalf("the sessions are %+v; the owner of %v would keep its lock for ever", all, owner.ID())
		}
		r.holds("k", "k=then")
		r.watchIsTooOld(moment)
		last := held.Token()
		if _, held = lock(); held.Token() <= last { // waits until the restored session expires
			t.Errorf("token %d came after %d", held.Token(), last)
		}
		if undo == 0 {
			undo = done.Undo
		}
	}
	<-owner.Done()
	r.ok(fmt.Sprint("restore --prefix k --format tsv --out - --at ", uint64(undo)), "k\tlater")
	if timelines, err := r.openBackup().Timelines(t.Context()); err != nil || len(timelines) != 1 {
		t.Errorf("the restores broke the running backup: timelines %v, %v", timelines, err)
	}
}

// startHeldRestore starts a restore in this process, and returns when it has called hold. The call
// blocks until end cancels the restore. end returns the restore's error.
func (r *restoreRig) startHeldRestore(options func(hold func()) restore.Options) (end func() error) {
	r.t.Helper()
	ctx, cancel := context.WithCancel(r.t.Context())
	b, reached, ended := r.openBackup(), make(chan struct{}), make(chan error, 1)
	o := options(sync.OnceFunc(func() {
		close(reached)
		<-ctx.Done()
	}))
	go func() {
		_, err := restore.Run(ctx, r.admin, b, o)
		ended <- err
	}()
	select {
	case <-reached:
	case err := <-ended:
		r.t.Fatalf("the restore ended early: %v", err)
	}
	return func() error {
		cancel()
		return <-ended
	}
}

func TestAnInterruptedRestoreResumesAtItsMoment(t *testing.T) {
	long(t)
	const keys = 200 // more than the pages in flight can hold
	r := startRestoreRig(t, t.TempDir())
	for i := range keys {
		r.put(fmt.Sprintf("a/%03d", i), strings.Repeat("x", 64<<10))
	}
	r.ok("backup init")
	r.ok("backup run --once")
	moment := r.restore("--prefix a/ --as b/ --dry-run").Version
	r.put("a/later", "x")

	end := r.startHeldRestore(func(hold func()) restore.Options {
		return restore.Options{Scope: restore.Scope{Prefix: "a/", As: "b/"}, Progress: func(p restore.Progress) {
			if p.Step == "restoring" && p.Done > 0 {
				hold()
			}
		}}
	})
	r.expect(4, "restore --prefix a/ --as b/", "still running")
	if err := end(); err == nil || !strings.Contains(err.Error(), "run the same command again") {
		t.Fatalf("the interrupted restore returned %v", err)
	}
	r.ok("backup run --once")
	r.expect(10, "health", "its data is incomplete")
	r.expect(4, "restore --prefix a/ --as b/c/ --replace", "was interrupted")
	done := r.restore("--prefix a/ --as b/")
	if !done.Resumed || done.Version != moment || done.Written == 0 || done.Unchanged == 0 ||
		done.Written+done.Unchanged != keys {
		t.Errorf("the second run did %+v, want the rest of %d keys at %d", done, keys, moment)
	}
	r.ok("health --wait 1m")

	// A process that hangs before its first renewal looks like one that was killed. The backup is
	// less than an hour old, so only a resumed restore can succeed.
	end = r.startHeldRestore(func(hold func()) restore.Options {
		return restore.Options{
			Scope: restore.Scope{Prefix: "a/00", As: "c/"}, At: hlc.Timestamp(moment), AtText: "1h",
			Began: func(restore.Result) { hold() },
		}
	})
	r.ok("restore --prefix a/00 --as c/ --at 1h", "resuming", "10 written")
	_ = end()
	r.ok("health --wait 1m")

	_ = r.startHeldRestore(func(hold func()) restore.Options {
		return restore.Options{
			Scope: restore.Scope{Prefix: "a/", As: "d/"}, Began: func(restore.Result) { hold() },
		}
	})()
	r.expect(10, "health")
	r.expect(3, "restore --abandon")
	r.ok("restore --abandon --prefix a/ --as d/")
	r.ok("health --wait 1m")
}

func TestARefusedRestoreWritesNothing(t *testing.T) {
	long(t)
	ctx := t.Context()
	r := startRestoreRig(t, t.TempDir())
	r.put("k", "v")
	rules := filepath.Join(r.dir, "rules.json")
	r.check(os.WriteFile(rules, []byte(
		`{"rules": [{"name": "default", "prefix": "", "replicas": 1, "require": ["region=eu"]}]}`), 0o600))
	r.ok("placement rules set " + rules)
	r.ok("backup init")
	r.ok("backup run --once")

	elsewhere := &restoreRig{cluster: startCluster(t, 1, "--locality", "region=us"), t: t, dir: r.dir}
	elsewhere.Wrapper, elsewhere.admin = r.Wrapper, elsewhere.Open()
	elsewhere.expect(2, "restore", "region=eu", "--skip-rules")
	elsewhere.expect(1, "restore --at 1h", "before its first moment")
	elsewhere.expect(1, "restore --backup-key=", "encrypted")

	future, err := format.Init(ctx, target.NewMemory(), format.Config{Cluster: 7})
	r.check(err)
	at := hlc.New(time.Now().Add(time.Hour).UnixMilli(), 0)
	parts, err := future.WriteParts(ctx, 1, format.AllKeys(), at,
		rows.FromSlice([]rows.Row{{Key: kv.UserKey(nil, []byte("k")), Timestamp: at}}))
	r.check(err)
	_, err = future.WriteBase(ctx, 1, parts)
	r.check(err)
	_, err = restore.Run(ctx, elsewhere.admin, future, restore.Options{})
	if err == nil || !strings.Contains(err.Error(), "clock") {
		t.Errorf("the restore of a backup from the future returned %v", err)
	}

	r.put("k", "newer")
	r.ok("backup run --once")
	logs, err := filepath.Glob(filepath.Join(r.dir, "backup", "*", "log", "*"))
	r.check(err)
	r.check(os.Remove(slices.Max(logs)))
	r.expect(1, "restore --replace", "missing")
	r.holds("", "k=newer")

	files, err := filepath.Glob(filepath.Join(r.dir, "backup", "*", "part", "*"))
	r.check(err)
	for _, name := range files {
		r.check(os.Remove(name))
	}
	elsewhere.expect(1, "restore --skip-rules", "is missing")
	elsewhere.holds("", "")
	elsewhere.ok("health --wait 1m")
}

// restoreWithoutAnAgent checks restores between the runs of a backup. It leaves the cluster empty.
func (r *restoreRig) restoreWithoutAnAgent() {
	r.put("a", "1")
	r.ok("backup run --once")
	r.ok("restore --prefix a --replace", "cannot be undone") // such a run holds no history

	r.ok("backup run --once --every 1h")
	unsaved := r.put("b", "2")
	r.ok("kv del a")
	r.ok("kv del b")
	r.expect(4, "restore --dry-run", "backup run --once")
	r.expect(4, "restore", "backup run --once", "--skip-backup-check")
	r.holds("", "")
	r.ok("backup run --once --every 1h")
	out := r.ok(fmt.Sprint("restore --replace --at ", uint64(unsaved)), "--endpoints "+r.Nodes[0].Listen)
	r.holds("", "a=1 b=2")
	_, undo, _ := strings.Cut(out.Stderr, "own backup: flotilla ")
	undo, _, _ = strings.Cut(undo, "\n")
	r.ok(undo)
	r.holds("", "")

	r.ok("backup run --once --every 1h")
	r.ok("kv put c 3")
	r.expect(4, "restore --replace", "--skip-backup-check")
	r.ok("restore --replace --skip-backup-check", "cannot be undone")
	r.holds("", "")
}

func TestAFullRestoreKeepsTheHistoryThatABackupLacks(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.ok("backup init")
	r.restoreWithoutAnAgent()
	unsaved := r.put("k", "v")
	_, err := record.New(r.admin).PutBackup(t.Context(), record.Backup{
		Header: record.Header{Name: "slow", Owner: "an agent"}, Checkpoint: hlc.Timestamp(unsaved - 1),
	})
	r.check(err)
	end := r.startHeldRestore(func(hold func()) restore.Options {
		return restore.Options{Replace: true, Progress: func(p restore.Progress) {
			if p.Step == "waiting for the running backup" {
				hold()
			}
		}}
	})
	_, err = r.admin.Get(t.Context(), []byte("k"), client.AtVersion(unsaved))
	r.check(err)
	if err := end(); !errors.Is(err, context.Canceled) {
		t.Errorf("the cancelled restore returned %v", err)
	}
	r.holds("", "k=v")
}

// The log ends soon after the last write, but every moment up to the present must be restorable.
func TestRestoringAMomentAfterTheEndOfTheLog(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.put("a/k", "1")
	r.ok("backup init")
	r.ok("backup run --once --every 1h")
	r.ok("restore --prefix a/ --as b/ --at 0s") // no agent, and no write since its run
	r.holds("b/", "b/k=1")
	r.expect(1, "restore --prefix a/ --as c/ --at 0s", "after its last moment")

	r.runAgent()
	r.awaitBackup(r.put("a/k", "2"))
	r.ok("restore --prefix a/ --as c/ --at 0s --dry-run", "1 to write") // an idle agent
	written := r.put("a/k", "3")
	r.put("a/k", "4")
	r.ok(fmt.Sprint("restore --prefix a/ --as c/ --at ", uint64(written))) // not uploaded yet
	r.holds("c/", "c/k=3")
	r.expect(1, "restore --prefix a/ --as d/ --at 2100-01-01", "after its last moment")
}

// A full restore raises the GC threshold above the floor that an idle client would use next.
func TestAConnectedClientWritesAfterAFullRestore(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.ok("backup init")
	r.ok("backup run --once")
	r.put("k", "1")
	r.ok("restore --replace")
	r.put("k", "2")
	r.holds("", "k=2")
}

func TestAValueAboveTheLimitIsRefusedBeforeAnythingIsWritten(t *testing.T) {
	long(t)
	r := startRestoreRig(t, t.TempDir())
	r.put("a/k", "1")
	r.put("base/k", strings.Repeat("v", 2000))
	r.put("shrunk/k", strings.Repeat("v", 4000))
	session, err := r.admin.NewSession(t.Context(), time.Hour)
	r.check(err)
	_, err = session.Put(t.Context(), []byte("shrunk/left-out"), make([]byte, 2000))
	r.check(err)
	r.ok("backup init")
	r.ok("backup run --once")
	r.put("log/k", strings.Repeat("v", 3000))
	r.put("shrunk/k", "1")
	r.ok("backup run --once --every 1h")
	r.Nodes[0].Kill()
	r.Nodes[0].Flags = append(r.Nodes[0].Flags, "--max-value-size", "1KiB")
	r.StartAll()
	before := r.put("a/k", "2")
	r.expect(1, "restore --replace", "log/k", "3000 bytes", "--max-value-size")
	r.expect(1, "restore --prefix base/ --as b/", "base/k", "2000 bytes")
	if got := r.version("a/k"); got != before {
		t.Errorf("a refused restore has changed a key: version %d, want %d", got, before)
	}
	r.ok("health --wait 1m") // no unfinished restore
	r.ok("restore --prefix shrunk/ --as s/")
	r.holds("s/", "s/k=1")
}
