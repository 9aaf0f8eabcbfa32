package repair

import (
	"context"
	"errors"
	"log/slog"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/repairpb"
	"github.com/flotilla-kv/flotilla/store"
)

const testCluster = 0xc1

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func openStore(t *testing.T, fs vfs.FS, dir string, create bool) *store.Store {
	t.Helper()
	st, err := store.Open(store.Options{
		Dir: dir, FS: fs, Create: create, CacheBytes: 1 << 20, MemTableBytes: 1 << 20,
		Logger: slog.New(slog.DiscardHandler),
	})
	must(t, err)
	return st
}

// fixture is the closed directory of a node, a fake clock, and one peer that answers from a script.
type fixture struct {
	t        *testing.T
	cfg      Config
	now      time.Time
	answer   func(*repairpb.ReplaceRequest) (repairpb.Decision, error)
	requests int
}

func newFixture(t *testing.T, fs vfs.FS) *fixture {
	f := &fixture{t: t, now: time.Date(2027, 1, 2, 3, 4, 5, 0, time.UTC), answer: agree}
	f.cfg = Config{
		Dir: store.Directory{FS: fs, Path: "data"}, Address: "self:1", Newest: version.Newest,
		Now: func() time.Time { return f.now }, Dial: f.dial,
		Sleep: func(_ context.Context, d time.Duration) { f.now = f.now.Add(d) },
	}
	return f
}

// join creates the store of a node, with a certificate beside it.
func (f *fixture) join(n ids.NodeID) *fixture {
	st := openStore(f.t, f.cfg.Dir.FS, "data", true)
	must(f.t, st.Identity().Join(testCluster, n))
	must(f.t, SaveMembers(f.cfg.Dir, st.Identity().Record(), []string{"peer:1"}))
	must(f.t, f.cfg.Dir.ReplaceFile("node.key", []byte("key")))
	must(f.t, st.Close())
	return f
}

func agree(r *repairpb.ReplaceRequest) (repairpb.Decision, error) {
	if r.GetCommit() {
		return granted, nil
	}
	return safe, nil
}

// dial returns a connection whose interceptor answers, so that it never connects.
func (f *fixture) dial(addr string) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithUnaryInterceptor(func(
			_ context.Context, _ string, req, reply any, _ *grpc.ClientConn, _ grpc.UnaryInvoker,
			_ ...grpc.CallOption,
		) (err error) {
			f.requests++
			r := reply.(*repairpb.ReplaceReply)
			r.Decision, err = f.answer(req.(*repairpb.ReplaceRequest))
			r.Reason = r.Decision.String()
			return err
		}))
}

func (f *fixture) run(canServe bool) error {
	a, err := NewAttempt(f.cfg, "a bad block")
	if err != nil {
		return err
	}
	return a.Run(f.t.Context(), canServe, func(string) {})
}

func (f *fixture) names() []string {
	names, err := f.cfg.Dir.FS.List("data")
	must(f.t, err)
	slices.Sort(names)
	return names
}

// After a crash at any step, the old store is whole in exactly one place. If it has moved, the node
// must join its old cluster, and can create a store beside the other files.
func TestACrashAtAnyStepOfARepairIsSafe(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	f := newFixture(t, mem).join(3)
	type crash struct {
		disk    *vfs.MemFS
		granted bool
	}
	var crashes []crash
	var committed bool
	crashNow := func() {
		for _, kept := range []int{0, 100} { // a power failure, and a killed process
			cfg := vfs.CrashCloneCfg{UnsyncedDataPercent: kept, RNG: rand.New(rand.NewPCG(1, 2))}
			crashes = append(crashes, crash{mem.CrashClone(cfg), committed})
		}
	}
	f.answer = func(r *repairpb.ReplaceRequest) (repairpb.Decision, error) {
		committed = committed || r.GetCommit()
		return agree(r)
	}
	f.cfg.Dir.FS = errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind.ReadOrWrite() == errorfs.OpIsWrite && op.Kind != errorfs.OpFileClose {
			crashNow()
		}
		return nil
	}))
	must(t, f.run(false))
	crashNow()

	seen := map[stage]bool{}
	for i, c := range crashes {
		dir := store.Directory{FS: c.disk, Path: "data"}
		before, err := Load(dir)
		must(t, err)
		seen[before.Stage] = true
		r, err := Resume(dir, nil)
		must(t, err)
		old := "data"
		if r.MustJoin() {
			old = "data/damaged/20270102T030405Z-n3"
			fresh := openStore(t, c.disk, "data", true)
			if id := fresh.Identity().Record(); id.Node != 0 || r.Cluster != testCluster || r.Peers[0] != "peer:1" {
				t.Errorf("crash %d: new store %+v, record %+v", i, id, r)
			}
			must(t, fresh.Close())
		} else if c.granted && !r.Asked() {
			t.Errorf("crash %d: the node does not remember its request", i)
		}
		st := openStore(t, c.disk, old, false)
		if _, err := dir.ReadFile("node.key"); err != nil || st.Identity().Record().Node != 3 {
			t.Errorf("crash %d: certificate: %v; %s holds %+v", i, err, old, st.Identity().Record())
		}
		must(t, st.Close())
	}
	if len(seen) != 4 {
		t.Errorf("the crashes left only the stages %v", seen)
	}
}

func TestNothingChangesWithoutAnExplicitYes(t *testing.T) {
	t.Parallel()
	for name, c := range map[string]struct {
		decision repairpb.Decision
		code     codes.Code
		canServe bool
		reason   string
	}{
		"another cluster":   {code: codes.FailedPrecondition, reason: "peer:1"},
		"impossible":        {decision: impossible, reason: "IMPOSSIBLE"},
		"unsafe, can serve": {decision: unsafe, canServe: true, reason: "UNSAFE"},
		"pending for long":  {decision: pending, canServe: true, reason: "PENDING"},
		"empty reply":       {canServe: true, reason: "no placement driver"},
		"no answer":         {code: codes.Unavailable, canServe: true, reason: "no placement driver"},
	} {
		f := newFixture(t, vfs.NewMem()).join(3)
		f.answer = func(*repairpb.ReplaceRequest) (repairpb.Decision, error) {
			return c.decision, status.Error(c.code, "no")
		}
		before := f.names()
		err := f.run(c.canServe)
		if !errors.Is(err, ErrRefused) || !strings.Contains(err.Error(), c.reason) ||
			!slices.Equal(before, f.names()) {
			t.Errorf("%s: got %v and the files %v", name, err, f.names())
		}
	}
}

func TestANodeThatCannotServeWaitsUntilTheRepairIsSafe(t *testing.T) {
	t.Parallel()
	f := newFixture(t, vfs.NewMem()).join(3)
	before := f.names()
	f.answer = func(r *repairpb.ReplaceRequest) (repairpb.Decision, error) {
		if f.requests > 100 {
			return agree(r)
		}
		if !slices.Equal(before, f.names()) || f.requests > 1 && !strings.Contains(r.GetProblem(), "UNSAFE") {
			t.Errorf("while waiting: files %v, problem %q", f.names(), r.GetProblem())
		}
		return unsafe, nil
	}
	must(t, f.run(false))
}

func TestAtMostOneRepairADay(t *testing.T) {
	t.Parallel()
	f := newFixture(t, vfs.NewMem()).join(3)
	f.cfg.Node = 3 // the flag stays valid for the node's successors
	must(t, f.run(false))
	f.join(4)
	f.now = f.now.Add(23 * time.Hour)
	if err := f.run(false); err == nil || !strings.Contains(err.Error(), "one repair a day") {
		t.Fatalf("after 23 hours: %v", err)
	}
	f.now = f.now.Add(time.Hour)
	must(t, f.run(false))
	if kept, _ := f.cfg.Dir.FS.List("data/damaged"); len(kept) != 2 {
		t.Errorf("damaged holds %v", kept)
	}
}

// smallDisk has a fixed amount of free space.
type smallDisk struct {
	vfs.FS
	free uint64
}

func (d smallDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	return vfs.DiskUsage{AvailBytes: d.free}, nil
}

func TestTheNodeChecksItsOwnConditionsBeforeItAsks(t *testing.T) {
	t.Parallel()
	for want, change := range map[string]func(f *fixture){
		"--node or --cluster": func(f *fixture) { f.cfg.Node = 2 },
		"cluster 00000000":    func(f *fixture) { f.cfg.Cluster = 9 },
		"may be elsewhere":    func(f *fixture) { must(t, f.cfg.Dir.FS.RemoveAll("data/engine")) },
		"last repair is unreadable": func(f *fixture) {
			must(t, f.cfg.Dir.ReplaceFile(store.RepairFile, []byte("{}")))
		},
		"beside the damaged one": func(f *fixture) {
			f.cfg.ReserveBytes, f.cfg.Dir.FS = 1<<20, smallDisk{f.cfg.Dir.FS, 2<<20 + 100}
		},
		ErrAlone.Error(): func(f *fixture) {
			id, err := f.cfg.Dir.Identity(version.Newest)
			must(t, errors.Join(err, SaveMembers(f.cfg.Dir, id, nil)))
			f.cfg.Join = []string{"peer:1"}
		},
	} {
		f := newFixture(t, vfs.NewMem()).join(3)
		change(f)
		if err := f.run(false); err == nil || !strings.Contains(err.Error(), want) || f.requests > 0 {
			t.Errorf("got %v after %d requests, want %q", err, f.requests, want)
		}
	}
}

func TestEitherSourceOfTheIdentitySuffices(t *testing.T) {
	t.Parallel()
	for _, lost := range [][]string{{store.MembersFile}, {"IDENTITY-A", "IDENTITY-B"}} {
		f := newFixture(t, vfs.NewMem()).join(3)
		f.cfg.Join = []string{"self:1", "peer:1"}
		for _, name := range lost {
			must(t, f.cfg.Dir.ReplaceFile(name, []byte("garbage")))
		}
		f.answer = func(r *repairpb.ReplaceRequest) (repairpb.Decision, error) {
			if r.GetClusterId() != testCluster || r.GetNode().GetNodeId() != 3 || r.GetNode().GetLife() != 1 {
				t.Errorf("without %v: %v", lost, r)
			}
			return agree(r)
		}
		must(t, f.run(false))
	}
}
