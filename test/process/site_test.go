package process

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/recipes"
	"github.com/flotilla-kv/flotilla/internal/certs"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/test/s3test"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// pairedSite is a cluster with TLS and its own backup. It may be the other site's standby.
type pairedSite struct {
	*cluster
	t               *testing.T
	other           *pairedSite
	backup          string
	env             []string
	agent, follower *process
	db              *client.Client
	etcd            *grpc.ClientConn
}

// startSites starts two sites that share a CA and a backup key. Without s3, they use directories.
func startSites(t *testing.T, nodes int, s3 *s3test.Server, flags ...string) (a, b *pairedSite) {
	return startSitesAfter(t, func(*cluster, *testing.T) {}, nodes, s3, flags...)
}

// startSitesAfter calls prepare for each site, before it starts the nodes.
func startSitesAfter(
	t *testing.T, prepare func(*cluster, *testing.T), nodes int, s3 *s3test.Server, flags ...string,
) (a, b *pairedSite) {
	dir := t.TempDir()
	ca, admin := filepath.Join(dir, "certs"), filepath.Join(dir, "root")
	start := func(name string) *pairedSite {
		s := &pairedSite{cluster: newCluster(t, 0), t: t, backup: filepath.Join(dir, name)}
		s.env = []string{"FLOTILLA_CERTS=" + admin, "FLOTILLA_BACKUP_KEY=" + filepath.Join(dir, "key")}
		if s3 != nil {
			s.backup, s.env = s3.URL(name), append(s.env, s3.Env()...)
		}
		etcd := testport.Draw(t, nodes)
		for _, address := range etcd {
			s.Add(append([]string{"--certs", ca, "--open-http", "--etcd", address}, flags...)...)
		}
		if name == "a" {
			s.wantCode(0, "cert", "create-ca", "--certs", ca)
			s.wantCode(0, "cert", "node", "127.0.0.1", "--certs", ca)
			s.wantCode(0, "cert", "client", "root", "--out", admin, "--certs", ca)
		}
		s.Wrapper = append([]string{"env"}, s.env...)
		prepare(s.cluster, t)
		s.StartAll()
		s.wantCode(0, "backup", "init", "--backup", s.backup)
		id, err := certs.LoadClient(admin, "root")
		s.must(err)
		s.db, err = client.Open(t.Context(), s.Endpoints(), client.WithCertificate(admin, "root"))
		s.must(err)
		s.etcd, err = grpc.NewClient("passthrough:///"+etcd[0],
			grpc.WithTransportCredentials(credentials.NewTLS(id.Client())))
		s.must(err)
		t.Cleanup(func() { _, _ = s.db.Close(), s.etcd.Close() })
		return s
	}
	a, b = start("a"), start("b")
	a.other, b.other = b, a
	return a, b
}

func (s *pairedSite) must(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

// user returns a directory with a new certificate, which both sites accept.
func (s *pairedSite) user(name string) string {
	dir := filepath.Dir(strings.TrimPrefix(s.env[0], "FLOTILLA_CERTS="))
	s.wantCode(0, "cert", "client", name, "--out", filepath.Join(dir, name), "--certs", dir+"/certs")
	return filepath.Join(dir, name)
}

// spawn runs flotilla in the background.
func (s *pairedSite) spawn(args ...string) *process {
	return s.spawnBinary(s.Binary("flotilla"), args...)
}

func (s *pairedSite) spawnBinary(executable string, args ...string) *process {
	p := &process{
		T: s.t, Executable: executable, Env: s.env, LogPath: filepath.Join(s.t.TempDir(), "log"),
		Flags: append(args, "--endpoints", strings.Join(s.Endpoints(), ",")),
	}
	p.Start()
	s.t.Cleanup(func() {
		if p.Kill(); s.t.Failed() {
			p.ShowLog()
		}
	})
	return p
}

// backUp starts the agent, unless it runs, and waits until the present is restorable.
func (s *pairedSite) backUp() {
	if s.agent == nil {
		s.agent = s.spawn("backup", "run", "--backup", s.backup)
	}
	wait.For(s.t, "a base backup since the last promotion", func() bool {
		r, _ := ops.Call(s.t.Context(), s.db, adminpb.BackupsClient.BackupRecords,
			&adminpb.BackupRecordsRequest{})
		return len(r.GetBackups()) > 0 && r.Backups[0].Record.Base > r.GetMode().GetRecord().GetReinstated()
	})
	s.eventually("restore", "--backup", s.backup, "--at", fmt.Sprint(s.touch()), "--prefix", "touch",
		"--out", os.DevNull)
	s.eventually("health")
}

func (s *pairedSite) touch() uint64 {
	version, err := s.db.Put(s.t.Context(), []byte("touch"), nil)
	s.must(err)
	return uint64(version)
}

// standby returns the arguments of a command for this site as the standby.
func (s *pairedSite) standby(args ...string) []string {
	return slices.Concat([]string{"standby"}, args, []string{"--backup", s.other.backup})
}

func (s *pairedSite) follow(flags ...string) {
	s.follower = s.spawn(append(s.standby("run"), flags...)...)
	s.awaitVersion(s.other.touch())
}

func (s *pairedSite) mode() (m health.Mode) {
	_ = json.Unmarshal([]byte(s.Flotilla("mode", "-o", "json").Stdout), &m) // callers poll
	return m
}

func (s *pairedSite) awaitVersion(version uint64) {
	s.t.Helper()
	s.poll("the standby to catch up", func() error {
		if m := s.mode(); m.Standby == nil || m.Standby.Version < version {
			return errors.New(m.Summary)
		}
		return nil
	})
}

func (s *pairedSite) planned() []string {
	return []string{"--from", strings.Join(s.other.Endpoints(), ",")}
}

// promote returns the printed version.
func (s *pairedSite) promote(flags ...string) client.Version {
	s.t.Helper()
	out := s.wantCode(0, append(s.standby("promote"), flags...)...)
	version, err := strconv.ParseUint(regexp.MustCompile(`at version (\d+)`).FindStringSubmatch(out)[1], 10, 64)
	s.must(err)
	return client.Version(version)
}

func (s *pairedSite) wantRefusal(words string, args ...string) {
	s.t.Helper()
	if r := s.Flotilla(args...); r.Code == 0 || !strings.Contains(r.Stdout+r.Stderr, words) {
		s.t.Errorf("%v exited with %d, want a failure with %q:\n%s%s", args, r.Code, words, r.Stdout, r.Stderr)
	}
}

// siteLog is the clients' own record. Transaction n reads n-1 from the counter, so together they
// form one chain, and the counter determines all their keys.
type siteLog struct {
	versions  map[int]client.Version // of the acknowledged transactions
	revisions []int64                // of the acknowledged puts of etcd keys 0, 1, ...
	token     int64
}

const siteWindow = 20

// write runs the clients until stop is called.
func (l *siteLog) write(s *pairedSite) (stop func()) {
	ctx, cancel := context.WithCancel(s.t.Context())
	var clients sync.WaitGroup
	for _, step := range []func(context.Context, *pairedSite){l.transact, l.putEtcd, l.lock} {
		clients.Go(func() {
			for ctxtime.Sleep(ctx, 20*time.Millisecond) == nil {
				step(ctx, s)
			}
		})
	}
	stop = func() { cancel(); clients.Wait() }
	s.t.Cleanup(stop)
	return stop
}

func (l *siteLog) transact(ctx context.Context, s *pairedSite) {
	var n int
	var last *client.Tx
	err := s.db.Txn(ctx, func(tx *client.Tx) error {
		got, err := tx.GetAll([]byte("count"))
		if err != nil {
			return err
		}
		n, _ = strconv.Atoi(string(got[0].Value))
		n, last = n+1, tx
		tx.Put([]byte("count"), fmt.Append(nil, n))
		tx.PutWith(fmt.Appendf(nil, "window/%06d", n), fmt.Append(nil, n), client.TTL(time.Hour))
		tx.Delete(fmt.Appendf(nil, "window/%06d", n-siteWindow))
		return nil
	})
	if err != nil {
		return
	}
	if l.versions[n] != 0 || l.versions[n-1] >= last.Version() {
		s.t.Errorf("transaction %d was acknowledged twice, or its version has not risen", n)
	}
	l.versions[n] = last.Version()
}

func (l *siteLog) putEtcd(ctx context.Context, s *pairedSite) {
	n := len(l.revisions)
	r, err := pb.NewKVClient(s.etcd).Put(ctx, &pb.PutRequest{Key: fmt.Appendf(nil, "k%06d", n)})
	if err != nil {
		return
	}
	if l.revisions = append(l.revisions, r.Header.Revision); n > 0 && r.Header.Revision <= l.revisions[n-1] {
		s.t.Errorf("the revisions have not risen: %v", l.revisions[n-1:])
	}
}

// lock takes a lock and a lease, and holds them for most of the time. At the end it abandons them.
func (l *siteLog) lock(ctx context.Context, s *pairedSite) {
	db, err := client.Open(ctx, s.Endpoints(),
		client.WithCertificate(strings.TrimPrefix(s.env[0], "FLOTILLA_CERTS="), "root"))
	if err != nil {
		return
	}
	defer db.Close()
	if lease, err := pb.NewLeaseClient(s.etcd).LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 2}); err == nil {
		_, _ = pb.NewKVClient(s.etcd).Put(ctx, &pb.PutRequest{Key: []byte("leased"), Lease: lease.ID})
	}
	session, err := db.NewSession(ctx, 2*time.Second)
	if err != nil {
		return
	}
	if held, err := recipes.NewMutex(db, []byte("lock")).Lock(ctx, session); err == nil {
		if held.Token() <= l.token {
			s.t.Errorf("the token %d follows %d", held.Token(), l.token)
		}
		if l.token = held.Token(); ctxtime.Sleep(ctx, 500*time.Millisecond) == nil {
			_ = session.End(ctx)
		}
	}
}

// check compares a promoted site with the log up to a version. It returns the acknowledged
// transactions and etcd keys that the site lacks, and forgets those transactions.
func (l *siteLog) check(s *pairedSite, version client.Version) (lost []int, lostEtcd []string) {
	s.t.Helper()
	ctx, kvs := s.t.Context(), pb.NewKVClient(s.etcd)
	count, _ := strconv.Atoi(strings.TrimSpace(s.wantCode(0, "kv", "get", "count")))
	for n, at := range l.versions {
		if (at <= version) != (n <= count) {
			s.t.Fatalf("at version %d the count is %d, but transaction %d has the version %d", version, count, n, at)
		} else if n > count {
			lost = append(lost, n)
			delete(l.versions, n)
		}
	}
	next := max(count-siteWindow, 0) + 1
	for row, err := range s.db.Scan(ctx, []byte("window/"), []byte("window0")) {
		if s.must(err); string(row.Value) != fmt.Sprint(next) || row.Expires.IsZero() {
			s.t.Fatalf("with a count of %d, the row in place of %d is %+v", count, next, row)
		}
		next++
	}
	if next != count+1 {
		s.t.Fatalf("with a count of %d, the window ends before %d", count, next)
	}
	s.poll("the abandoned lock and lease to end", func() error {
		for row, err := range s.db.Scan(ctx, []byte("lock/line/"), []byte("lock/line/9999999999999999999")) {
			return fmt.Errorf("%q, %v", row.Key, err)
		}
		if r, err := kvs.Range(ctx, &pb.RangeRequest{Key: []byte("leased")}); err != nil || r.Count > 0 {
			return fmt.Errorf("%v, %v", r, err)
		}
		return nil
	})
	for n, revision := range l.revisions {
		key := fmt.Sprintf("k%06d", n)
		r, err := kvs.Range(ctx, &pb.RangeRequest{Key: []byte(key)})
		if s.must(err); r.Count == 0 || r.Kvs[0].ModRevision < revision {
			lostEtcd = append(lostEtcd, key)
		}
	}
	return lost, lostEtcd
}
