package store

import (
	"errors"
	"fmt"
	"io/fs"
	"math/rand/v2"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

func TestMissingStoreIsCreatedOnlyOnRequest(t *testing.T) {
	t.Parallel()
	o := testOptions(vfs.NewMem())
	o.Create = false
	_, err := Open(o)
	wantError(t, err, ErrNoStore)
	if _, err := o.FS.Stat("data"); err == nil {
		t.Error("a failed open created the directory")
	}
	must(t, o.FS.MkdirAll("data", 0o755))
	_, err = Open(o)
	wantError(t, err, ErrNoStore)
	if names, _ := o.FS.List("data"); len(names) != 0 {
		t.Errorf("a failed open left %v", names)
	}
	o.Create = true
	must(t, mustOpen(t, o).Close())
	o.Create = false
	must(t, mustOpen(t, o).Close())
}

func TestSecondProcessIsLockedOut(t *testing.T) {
	t.Parallel()
	for name, fs := range map[string]vfs.FS{"memory": vfs.NewMem(), "disk": nil} {
		t.Run(name, func(t *testing.T) {
			o := testOptions(fs)
			if fs == nil {
				o.Dir = t.TempDir()
			}
			s := mustOpen(t, o)
			_, err := Open(o)
			wantError(t, err, ErrLocked)
			must(t, s.Close())
			must(t, mustOpen(t, o).Close())
		})
	}
}

func TestStoreOnDiskSurvivesRestart(t *testing.T) {
	t.Parallel()
	o := testOptions(nil)
	o.Dir = filepath.Join(t.TempDir(), "a", "b")
	s := mustOpen(t, o)
	s.put(t, true, "k", "v")
	before := s.Identity().Record()
	if total, free, err := s.CheckDisk(); err != nil || total == 0 || free == 0 {
		t.Errorf("disk of %d bytes, %d free: %v", total, free, err)
	}
	must(t, s.Close())
	s = mustOpen(t, o)
	after := s.Identity().Record()
	if s.local(t, "k") != "v" || after.Incarnation != before.Incarnation+1 || after.StoreID != before.StoreID ||
		after.Nonce == before.Nonce {
		t.Errorf("after restart %+v, before %+v, value %q", after, before, s.local(t, "k"))
	}
	must(t, s.Close())
}

func TestUnreadableDirectoryIsNamed(t *testing.T) {
	t.Parallel()
	o := testOptions(nil)
	o.Dir = filepath.Join(t.TempDir(), "file")
	must(t, os.WriteFile(o.Dir, nil, 0o644))
	_, err := Open(o)
	wantError(t, err, ErrUnreadable)
}

// A crash at any step of creation leaves either a valid store, or a directory that Open rejects
// without Options.Create and reinitializes with it.
func TestInterruptedCreationRestarts(t *testing.T) {
	t.Parallel()
	mem := &concurrentCrashFS{MemFS: vfs.NewCrashableMem()}
	clones := []*vfs.MemFS{}
	o := testOptions(errorfs.Wrap(mem, cloneAt(mem, &clones, 7)))
	must(t, mustOpen(t, o).Close())
	if len(clones) < 10 {
		t.Fatalf("only %d crashes", len(clones))
	}
	for i, clone := range clones {
		o := testOptions(clone)
		o.Create = false
		s, err := Open(o)
		if err != nil {
			wantError(t, err, ErrNoStore)
			o.Create = true
			s = mustOpen(t, o)
		}
		if incarnation := s.Identity().Record().Incarnation; incarnation == 0 || incarnation > 2 {
			t.Errorf("crash %d: incarnation %d", i, incarnation)
		}
		must(t, s.Close())
	}
}

// cloneAt captures a power-cut image of the disk before every nth write operation.
func cloneAt(mem *concurrentCrashFS, clones *[]*vfs.MemFS, n int) errorfs.Injector {
	ops := 0
	var mu sync.Mutex
	return errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind.ReadOrWrite() == errorfs.OpIsRead {
			return nil
		}
		mu.Lock()
		defer mu.Unlock()
		if ops++; ops%n == 0 {
			*clones = append(*clones, mem.CrashClone(vfs.CrashCloneCfg{}))
		}
		return nil
	})
}

// A power cut preserves every commit that a caller waited for, and all earlier ones, whichever
// unsynced data survives.
func TestPowerCutKeepsEveryWaitedForCommit(t *testing.T) {
	t.Parallel()
	for _, simulated := range []bool{false, true} {
		for seed := range uint64(6) {
			t.Run(fmt.Sprintf("simulated=%v/seed=%d", simulated, seed), func(t *testing.T) {
				t.Parallel()
				rng := rand.New(rand.NewPCG(seed, 1))
				mem := vfs.NewCrashableMem()
				o := testOptions(mem)
				o.Simulated = simulated
				s := mustOpen(t, o)
				var pending []*PendingSync
				var batches []*Batch
				promised, written := 0, 0
				for range 200 {
					b := s.NewBatch()
					written++
					name := fmt.Sprintf("k%d", written)
					must(t, s.State().PutLocal(b, name, make([]byte, rng.IntN(5000)+1)))
					switch rng.IntN(4) {
					case 0:
						p, err := s.CommitSync(b)
						must(t, err)
						pending, batches = append(pending, p), append(batches, b)
						if rng.IntN(3) == 0 {
							must(t, p.Wait())
							promised = written
						}
					default:
						must(t, s.CommitNoSync(b))
						b.Close()
					}
				}
				unsynced := rng.IntN(2) * 50
				if simulated {
					unsynced = 0
				}
				clone := mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: unsynced, RNG: rng})
				for i, p := range pending {
					must(t, p.Wait())
					batches[i].Close()
				}
				must(t, s.Close())
				o.FS = clone
				s = mustOpen(t, o)
				defer func() { must(t, s.Close()) }()
				found := 0
				for i := 1; i <= written; i++ {
					v, err := s.State().GetLocal(fmt.Sprintf("k%d", i))
					must(t, err)
					if v == nil {
						break
					}
					found = i
				}
				if found < promised {
					t.Errorf("%d of %d acknowledged commits survived", found, promised)
				}
				for i := found + 1; i <= written; i++ {
					if v, _ := s.State().GetLocal(fmt.Sprintf("k%d", i)); v != nil {
						t.Errorf("commit %d survived although %d did not", i, found+1)
					}
				}
			})
		}
	}
}

func TestSimulatedCrashLosesExactlyWhatWasNotWaitedFor(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	o := testOptions(mem)
	o.Simulated, o.MemTableBytes = true, 0
	s := mustOpen(t, o)
	b := s.NewBatch()
	must(t, s.State().PutLocal(b, "waited", []byte("x")))
	p, err := s.CommitSync(b)
	must(t, err)
	must(t, p.Wait())
	b.Reset()
	must(t, s.State().PutLocal(b, "not waited", make([]byte, 3<<20)))
	if _, err = s.CommitSync(b); err != nil {
		t.Fatal(err)
	}
	if s.local(t, "not waited") == "" {
		t.Error("commit is not visible")
	}
	clone := mem.CrashClone(vfs.CrashCloneCfg{})
	b.Close()
	must(t, s.Close())
	o.FS = clone
	s = mustOpen(t, o)
	if s.local(t, "waited") != "x" || s.local(t, "not waited") != "" {
		t.Error("the crash lost too much or too little")
	}
	must(t, s.Close())
}

func TestFailedFsyncIsFatal(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	var broken atomic.Bool
	inject := errorfs.InjectorFunc(func(op errorfs.Op) error {
		if broken.Load() && (op.Kind == errorfs.OpFileSync || op.Kind == errorfs.OpFileSyncData) {
			return errors.New("disk says no")
		}
		return nil
	})
	o := testOptions(errorfs.Wrap(mem, inject))
	var said string
	o.Simulated = true // the sync then runs on this goroutine
	o.Fatal = func(msg string) { said = msg }
	s := mustOpen(t, o)
	b := s.NewBatch()
	must(t, s.State().PutLocal(b, "k", []byte("v")))
	p, err := s.CommitSync(b)
	must(t, err)
	broken.Store(true)
	func() {
		defer func() {
			if recover() == nil {
				t.Error("Wait returned")
			}
		}()
		_ = p.Wait()
	}()
	if said == "" {
		t.Error("Fatal was not called")
	}
}

// A crash before Abandon returns leaves the store intact. After it, the directory counts as empty.
func TestAbandonedStoreIsRecreatedEvenAfterACrash(t *testing.T) {
	t.Parallel()
	disk := vfs.NewCrashableMem()
	open := func(fs vfs.FS, create bool) (*Store, error) {
		return Open(Options{Dir: "d", FS: fs, Create: create, CacheBytes: 1 << 20})
	}
	s, err := open(disk, true)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Identity().Join(7, 1); err != nil {
		t.Fatal(err)
	}
	before := disk.CrashClone(vfs.CrashCloneCfg{})
	if err := s.Abandon(); err != nil {
		t.Fatal(err)
	}
	after := disk.CrashClone(vfs.CrashCloneCfg{})
	id := s.Identity().Record().StoreID
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	old, err := open(before, false)
	if err != nil {
		t.Fatalf("after a crash before Abandon returned: %v", err)
	}
	if r := old.Identity().Record(); r.StoreID != id || r.ClusterID != 7 {
		t.Errorf("after a crash before Abandon returned, the record is %+v", r)
	}
	if err := old.Close(); err != nil {
		t.Fatal(err)
	}
	for name, fs := range map[string]vfs.FS{"closed": disk, "crashed": after} {
		if _, err := open(fs, false); !errors.Is(err, ErrNoStore) {
			t.Errorf("%s, opening as an existing store: %v", name, err)
		}
		fresh, err := open(fs, true)
		if err != nil {
			t.Fatalf("%s: %v", name, err)
		}
		if r := fresh.Identity().Record(); r.StoreID == id || r.ClusterID != 0 {
			t.Errorf("%s, the store reopened as %+v", name, r)
		}
		if err := fresh.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// files returns the paths of all files below a directory.
func files(t *testing.T, disk vfs.FS, dir string) (all []string) {
	t.Helper()
	names, err := disk.List(dir)
	must(t, err)
	for _, name := range names {
		path := disk.PathJoin(dir, name)
		info, err := disk.Stat(path)
		must(t, err)
		if info.IsDir() {
			all = append(all, files(t, disk, path)...)
		} else {
			all = append(all, path)
		}
	}
	return all
}

// A file may fail to open because another user once ran the node, or because file descriptors ran
// out. That must not be reported as damage: an administrator who moved the directory away would
// lose its replicas, and doing so on all nodes would lose the data.
func TestUnopenableFileIsNotReportedAsDamage(t *testing.T) {
	t.Parallel()
	disk := filledStore(t, 100)
	refused := 0
	for _, path := range files(t, disk, "data") {
		for _, cause := range []syscall.Errno{syscall.EACCES, syscall.EMFILE} {
			inject := errorfs.InjectorFunc(func(op errorfs.Op) error {
				if op.Path == path && op.Kind == errorfs.OpOpen {
					return &fs.PathError{Op: "open", Path: path, Err: cause}
				}
				return nil
			})
			s, err := Open(testOptions(errorfs.Wrap(disk.CrashClone(vfs.CrashCloneCfg{}), inject)))
			if err == nil {
				must(t, s.Close())
				continue
			}
			refused++
			wantError(t, err, ErrUnreadable)
			if strings.Contains(err.Error(), remedyRebuild) || !strings.Contains(err.Error(), path) {
				t.Errorf("%s: %v: %v", path, cause, err)
			}
		}
	}
	if refused < 10 {
		t.Errorf("only %d starts were refused", refused)
	}
}
