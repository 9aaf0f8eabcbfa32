//go:build clients

package etcdclients

import (
	"bufio"
	"context"
	"encoding/json"
	"fmt"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
)

// sourcePorts is the port offset of a source with three members, each with a peer and a client port.
const sourcePorts = 30

// migration is a running "flotilla etcd migrate".
type migration struct {
	cmd    *exec.Cmd
	log    strings.Builder
	done   chan struct{}
	err    error
	latest atomic.Pointer[migrationProgress]
}

type migrationProgress struct {
	Revision, Lag, Verified int64
	Ready                   bool
}

func startMigration(t *testing.T, args ...string) *migration {
	t.Helper()
	m := &migration{done: make(chan struct{})}
	m.latest.Store(&migrationProgress{})
	m.cmd = flotillaCommand(t, append(args, "-o", "json")...)
	m.cmd.Stderr, m.cmd.SysProcAttr = &m.log, &syscall.SysProcAttr{Pdeathsig: syscall.SIGKILL}
	out, err := m.cmd.StdoutPipe()
	if err == nil {
		err = m.cmd.Start()
	}
	if err != nil {
		t.Fatal(err)
	}
	go func() {
		for lines := bufio.NewScanner(out); lines.Scan(); {
			if p := new(migrationProgress); json.Unmarshal(lines.Bytes(), p) == nil {
				m.latest.Store(p)
			}
		}
		m.err = m.cmd.Wait()
		close(m.done)
	}()
	t.Cleanup(func() {
		m.kill()
		t.Logf("the migration printed:\n%s", &m.log)
	})
	return m
}

func (m *migration) kill() {
	_ = m.cmd.Process.Kill()
	<-m.done
}

func (m *migration) awaitVerified(t *testing.T, revision int64) {
	t.Helper()
	await(t, "the migration is ready", func() bool {
		select {
		case <-m.done:
			t.Fatalf("the migration ended: %v", m.err)
		default:
		}
		p := m.latest.Load()
		return p.Ready && p.Verified >= revision
	})
}

// watchAll passes the events of all keys to visit, until it returns false or the watch fails.
func watchAll(ctx context.Context, conn *grpc.ClientConn, from int64, visit func(*mvccpb.Event) bool) error {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Minute)
	defer cancel()
	stream, err := pb.NewWatchClient(conn).Watch(ctx, grpc.MaxCallRecvMsgSize(1<<30))
	if err != nil {
		return err
	}
	err = stream.Send(&pb.WatchRequest{RequestUnion: &pb.WatchRequest_CreateRequest{
		CreateRequest: &pb.WatchCreateRequest{
			Key: []byte{0}, RangeEnd: []byte{0}, StartRevision: from, PrevKv: true,
		},
	}})
	for err == nil {
		var r *pb.WatchResponse
		if r, err = stream.Recv(); r.GetCanceled() {
			return fmt.Errorf("the watch was cancelled: %v", r)
		}
		for _, e := range r.GetEvents() {
			if !visit(e) {
				return nil
			}
		}
	}
	return err
}

func allKeys(ctx context.Context, t *testing.T, conn *grpc.ClientConn) *pb.RangeResponse {
	t.Helper()
	r, err := pb.NewKVClient(conn).Range(ctx, &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}},
		grpc.MaxCallRecvMsgSize(1<<30))
	if err != nil {
		t.Fatal(err)
	}
	r.Header = &pb.ResponseHeader{Revision: r.Header.Revision}
	return r
}

func startSource(t *testing.T) *store {
	s, peers := &store{}, []string{}
	for i := range 3 {
		peers = append(peers, fmt.Sprintf("n%d=http://%s", i, address(sourcePorts+2*i)))
	}
	for i := range 3 {
		peer, at := "http://"+address(sourcePorts+2*i), address(sourcePorts+2*i+1)
		s.endpoints = append(s.endpoints, at)
		s.processes = append(s.processes, start(t, exec.Command(built(t, "etcd"), "--data-dir", t.TempDir(),
			"--name", fmt.Sprint("n", i), "--listen-client-urls", "http://"+at,
			"--advertise-client-urls", "http://"+at, "--listen-peer-urls", peer,
			"--initial-advertise-peer-urls", peer, "--initial-cluster", strings.Join(peers, ","),
			"--bcrypt-cost=4",
		), syscall.SIGKILL))
	}
	for _, at := range s.endpoints {
		await(t, "etcd is healthy", func() bool { return ok(at, "/health") })
	}
	return s
}

func etcdctl(t *testing.T, endpoint, user, line string) (string, error) {
	args := append([]string{"--endpoints", endpoint, "--user", user}, strings.Fields(line)...)
	out, err := exec.Command(built(t, "etcdctl-3.7"), args...).CombinedOutput()
	return string(out), err
}

// writeRevisions makes n revisions, some with several keys that are not in key order.
func writeRevisions(ctx context.Context, t *testing.T, conn *grpc.ClientConn, n int) int64 {
	t.Helper()
	const writers = 50
	put := func(key string) *pb.RequestOp {
		r := &pb.PutRequest{Key: []byte(key), Value: make([]byte, 256)}
		return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
	}
	var all sync.WaitGroup
	for w := range writers {
		all.Go(func() {
			for i := range n / writers {
				ops := []*pb.RequestOp{put(fmt.Sprint("key/", w, "/", i%100))}
				if i%10 == 9 {
					r := &pb.DeleteRangeRequest{Key: fmt.Append(nil, "key/", w, "/", i%100-1)}
					ops = append(ops, put("a"), &pb.RequestOp{
						Request: &pb.RequestOp_RequestDeleteRange{RequestDeleteRange: r},
					})
				}
				if _, err := pb.NewKVClient(conn).Txn(ctx, &pb.TxnRequest{Success: ops}); err != nil {
					t.Error(err)
					return
				}
			}
		})
	}
	all.Wait()
	r, err := pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte("last")})
	if err != nil {
		t.Fatal(err)
	}
	return r.Header.Revision
}

func asRoot(t *testing.T, conn *grpc.ClientConn) context.Context {
	t.Helper()
	root := &pb.AuthenticateRequest{Name: "root", Password: "r"}
	r, err := pb.NewAuthClient(conn).Authenticate(t.Context(), root)
	if err != nil {
		t.Fatal(err)
	}
	return metadata.AppendToOutgoingContext(t.Context(), "token", r.Token)
}

// An etcd with users, leases and history is migrated, although the member in use, each node and
// the command are killed on the way.
func TestMigrationFromEtcd(t *testing.T) {
	source, target := startSource(t), startFlotilla(t)
	ctl := func(lines ...string) (out string) {
		t.Helper()
		for _, line := range lines {
			var err error
			if out, err = etcdctl(t, source.endpoint(), "root:r", line); err != nil {
				t.Fatalf("etcdctl %s: %v\n%s", line, err, out)
			}
		}
		return out
	}
	ctl("user add root:r", "user grant-role root root", "auth enable")
	theirs, ours := dial(t, source.endpoint()), dial(t, target.endpoint())
	ctx := asRoot(t, theirs)
	lease := strings.Fields(ctl("lease grant 3600"))[1]
	compacted := writeRevisions(ctx, t, theirs, 1000)
	ctl("put leased v --lease "+lease, fmt.Sprint("compact ", compacted))
	last := writeRevisions(ctx, t, theirs, 2000)

	args := []string{"etcd", "migrate", "default", "--from", strings.Join(source.endpoints, ",")}
	if out, err := flotillaCommand(t, args...).CombinedOutput(); !strings.Contains(string(out), "--from-user") {
		t.Fatalf("without a user: %v\n%s", err, out)
	}
	t.Setenv("FLOTILLA_FROM_PASSWORD", "r")
	args = append(args, "--from-user", "root")
	m := startMigration(t, args...)
	m.awaitVerified(t, last)
	if out := runFlotilla(t, "etcd", "ls"); !strings.Contains(out, "migrating") {
		t.Errorf("etcd ls prints:\n%s", out)
	}
	source.kill(0)
	await(t, "etcd has a leader", func() bool { return ok(source.endpoint(), "/health") })
	for i, node := range target.processes {
		runFlotilla(t, "health", "--wait", "2m")
		time.AfterFunc(100*time.Millisecond, func() { _ = node.Process.Kill() })
		m.awaitVerified(t, writeRevisions(ctx, t, theirs, 2000))
		target.kill(i)
		target.restart(t, i)
	}
	m.kill()

	const backlog = 20_000
	last = writeRevisions(ctx, t, theirs, backlog)
	ctl("user add ann:a", "role add reader", "role grant-permission reader read leased",
		"user grant-role ann reader")
	before, began := allKeys(ctx, t, theirs), time.Now()
	m = startMigration(t, args...)
	await(t, "the keyspace has caught up", func() bool {
		return strings.Contains(runFlotilla(t, "etcd", "ls", "-o", "json"), fmt.Sprint(`"revision":`, last))
	})
	t.Logf("caught up at %.0f revisions a second", backlog/time.Since(began).Seconds())
	m.awaitVerified(t, last)
	t.Log(runFlotilla(t, append(args, "--cutover")...))
	if <-m.done; m.err != nil {
		t.Errorf("after the cutover, the first command ended with %v", m.err)
	}

	ourCtx := asRoot(t, ours)
	if !proto.Equal(allKeys(ourCtx, t, ours), before) || !proto.Equal(allKeys(ctx, t, theirs), before) {
		t.Error("the keys of one side have changed")
	}
	var history []*mvccpb.Event
	err := watchAll(ctx, theirs, compacted+1, func(e *mvccpb.Event) bool {
		history = append(history, e)
		return e.Kv.ModRevision < last
	})
	if err != nil {
		t.Fatal(err)
	}
	err = watchAll(ourCtx, ours, compacted+1, func(e *mvccpb.Event) bool {
		if !proto.Equal(e, history[0]) {
			t.Fatalf("got event %.200s, want %.200s", e, history[0])
		}
		history = history[1:]
		return len(history) > 0
	})
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range [][3]string{
		{"ann:a", "get leased", "leased\nv\n"}, {"ann:a", "get a", "permission denied"},
		{"root:r", "lease timetolive --keys " + lease, "TTL(3600s)"},
		{"root:r", "put new v -w json", fmt.Sprint(`"revision":`, last+1)},
	} {
		if out, _ := etcdctl(t, target.endpoint(), c[0], c[1]); !strings.Contains(out, c[2]) {
			t.Errorf("%s as %s: got %q, want %q", c[1], c[0], out, c[2])
		}
	}
}
