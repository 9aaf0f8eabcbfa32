package store

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// modes returns the two install paths that every snapshot test covers.
func modes() map[string]int64 { return map[string]int64{"batch": 1 << 30, "tables": -1} }

// fill writes a replica of range 2, with keys inside and around its span in every key space.
func fill(t tester, s *Store, d *metapb.RangeDescriptor, count int, value string) {
	t.Helper()
	s.with(t, true, func(b *Batch) {
		p := b.Pebble()
		for i := range count {
			for v := range uint64(3) {
				must(t, p.Set(versionKey(fmt.Sprintf("%s-%06d", d.GetStart(), i), v+1),
					[]byte(value), nil))
			}
		}
		for _, k := range []string{string(d.GetStart()), string(d.GetEnd())} {
			for _, prefix := range []string{"\x03", "\x04", ""} {
				must(t, p.Set(versionKey(prefix+k, 7), []byte(value), nil))
			}
		}
		must(t, s.State().PutDescriptor(b, ids.RangeID(d.GetRangeId()), 1, d))
		must(t, s.State().PutApplied(b, ids.RangeID(d.GetRangeId()),
			&metapb.AppliedState{Index: 50, Term: 4, Fingerprint: uint64(count)}))
		must(t, s.Log().InitialGroup(b, ids.RangeID(d.GetRangeId()), 50, 4))
	})
}

// transfer sends a snapshot of range r from one store to another.
func transfer(t tester, from, to *Store, r ids.RangeID) *IncomingSnapshot {
	t.Helper()
	o, err := from.NewSnapshot(r)
	must(t, err)
	defer o.Close()
	in, err := to.ReceiveSnapshot(&metapb.SnapshotHeader{RangeId: uint64(r),
		Descriptor_: o.State().Descriptor, Applied: o.State().Applied})
	must(t, err)
	for {
		chunk, err := o.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		must(t, err)
		must(t, in.Add(chunk))
		clear(chunk) // the receiver has copied it
	}
	must(t, in.Finish())
	return in
}

// replicaContent returns the contents of a replica's snapshot, as text.
func replicaContent(t tester, s *Store, r ids.RangeID) string {
	t.Helper()
	o, err := s.NewSnapshot(r)
	if errors.Is(err, ErrNoReplica) {
		return "none"
	}
	must(t, err)
	defer o.Close()
	var out strings.Builder
	fmt.Fprintf(&out, "%v %v %v\n", o.State().Descriptor, o.State().Replica, o.State().Applied)
	for {
		chunk, err := o.Next()
		if errors.Is(err, io.EOF) {
			return out.String()
		}
		must(t, err)
		out.Write(chunk)
	}
}

// oldReplica creates a store with an older, wider replica of range 2 that has a log and neighbors.
func oldReplica(t tester, o Options) *Store {
	t.Helper()
	s, err := Open(o)
	must(t, err)
	fill(t, s, descriptor(1, "\x20a", "\x20b"), 3, "left neighbour")
	fill(t, s, descriptor(9, "\x20f", "\x20g"), 3, "right neighbour")
	fill(t, s, descriptor(2, "\x20c", "\x20e"), 20, "old")
	s.with(t, true, func(b *Batch) {
		// Drop the log that fill created, which begins at index 50, so that this one can begin at
		// 1.
		s.logs.drop(b, 2)
		must(t, b.Pebble().Delete(keys.Range(2, keys.RangeTruncated), nil))
		must(t, b.Pebble().Delete(keys.Range(2, keys.RangeHardState), nil))
		must(t, b.Pebble().Delete(keys.Range(2, keys.RangeApplied), nil))
		g, err := s.Log().Group(9)
		must(t, err)
		must(t, g.Append(b, entries(51, 90, 5)))
		must(t, g.SetHardState(b, hardStateProto(5, 0, 60)))
	})
	g := mustGroup(t, s, 2)
	s.with(t, true, func(b *Batch) {
		must(t, g.Append(b, entries(1, 12, 3)))
		must(t, g.SetHardState(b, hardStateProto(3, 7, 8)))
		must(t, s.State().PutApplied(b, 2, &metapb.AppliedState{Index: 8, Term: 2}))
		must(t, s.Log().PutTombstone(b, 2, 4))
		// This key exists only in the old replica.
		must(t, b.Pebble().Set(versionKey("\x20dd", 3), []byte("old"), nil))
		must(t, b.Pebble().Set(versionKey("\x03\x20dd", 3), []byte("old"), nil))
	})
	return s
}

// wantOldGone checks that the old replica is gone, except for the key that fill put just past its
// end in each of the three spaces.
func wantOldGone(t tester, s *Store) {
	t.Helper()
	if n := strings.Count(content(t, s), "\"old\""); n != 3 {
		t.Errorf("%d old keys are left, want 3", n)
	}
}

func installNew(in *IncomingSnapshot) error {
	return in.Install(hardStateProto(4, 0, 50), 6, []byte("\x20c"), []byte("\x20e"))
}

func TestSnapshotReplacesAReplicaAndNothingElse(t *testing.T) {
	t.Parallel()
	for name, threshold := range modes() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			from := openTest(t)
			fill(t, from, descriptor(2, "\x20c", "\x20d"), 4000, strings.Repeat("new", 40))
			must(t, from.Flush())
			o := testOptions(vfs.NewMem())
			o.SnapshotInMemoryBytes = threshold
			s := oldReplica(t, o)
			g := mustGroup(t, s, 2)
			left, right := replicaContent(t, s, 1), replicaContent(t, s, 9)
			in := transfer(t, from, s, 2)
			must(t, installNew(in))
			in.Discard()

			// The first line has the replica ID, which differs.
			_, want, _ := strings.Cut(replicaContent(t, from, 2), "\n")
			if _, got, _ := strings.Cut(replicaContent(t, s, 2), "\n"); got != want {
				t.Error("the installed replica differs from the one sent")
			}
			if replicaContent(t, s, 1) != left || replicaContent(t, s, 9) != right {
				t.Error("a neighbor changed")
			}
			wantOldGone(t, s)
			rs, err := s.State().Replica(2)
			must(t, err)
			if rs.Replica != 6 || rs.Applied.GetIndex() != 50 ||
				rs.Applied.GetFingerprint() != 4000 {
				t.Errorf("replica %+v", rs)
			}
			if next, _ := s.Log().Tombstone(2); next != 4 {
				t.Errorf("tombstone %d", next)
			}
			must(t, g.Reset(nil, 50, 4, hardStateProto(4, 0, 50)))
			loaded := mustGroup(t, s, 2)
			hs, _, _ := loaded.InitialState()
			if !proto.Equal(hs, hardStateProto(4, 0, 50)) || loaded.trunc != g.trunc ||
				loaded.last() != 50 || g.last() != 50 || loaded.hs != g.hs {
				t.Errorf("log %+v, loaded %+v", g, loaded)
			}
			if names, _ := s.fs.List("data/snapshots"); len(names) != 0 {
				t.Errorf("left in the snapshot directory: %v", names)
			}
			must(t, s.Close())
			must(t, mustOpen(t, o).Close())
		})
	}
}

// A crash at any step of receiving and installing leaves a store that opens, with either the old or
// the new replica.
func TestCrashDuringInstallLeavesOldOrNew(t *testing.T) {
	t.Parallel()
	for name, threshold := range modes() {
		for _, flush := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/flushed=%v", name, flush), func(t *testing.T) {
				t.Parallel()
				from := openTest(t)
				fill(t, from, descriptor(2, "\x20c", "\x20d"), 300, strings.Repeat("n", 300))
				mem := &concurrentCrashFS{MemFS: vfs.NewCrashableMem()}
				var clones []*vfs.MemFS
				inject := cloneAt(mem, &clones, 1)
				var recording atomic.Bool
				o := testOptions(errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
					if !recording.Load() {
						return nil
					}
					return inject.MaybeError(op)
				})))
				o.SnapshotInMemoryBytes = threshold
				s := oldReplica(t, o)
				if flush {
					must(t, s.Flush())
				}
				before := content(t, s)
				recording.Store(true)
				must(t, installNew(transfer(t, from, s, 2)))
				recording.Store(false)
				after := content(t, s)
				clones = append(clones, mem.CrashClone(vfs.CrashCloneCfg{}))
				must(t, s.Close())
				var old, fresh int
				for i, clone := range clones {
					o := testOptions(clone)
					o.Create = false
					s := mustOpen(t, o)
					switch got := content(t, s); got {
					case before:
						old++
						if fresh > 0 {
							t.Errorf("crash %d of %d restored the old replica", i, len(clones))
						}
					case after:
						fresh++
					default:
						t.Errorf("crash %d of %d left a mix of old and new state", i, len(clones))
					}
					if names, _ := clone.List("data/snapshots"); len(names) != 0 {
						t.Errorf("crash %d leaves %v", i, names)
					}
					if _, err := s.State().Replicas(); err != nil {
						t.Error(err)
					}
					must(t, s.Close())
				}
				if fresh == 0 || (old == 0 && threshold < 0) {
					t.Errorf("%d crashes left the old replica, %d the new one", old, fresh)
				}
			})
		}
	}
}

// Open detects a snapshot install that was lost along with the tail of the MANIFEST.
func TestLostIngestIsRefused(t *testing.T) {
	t.Parallel()
	from := openTest(t)
	fill(t, from, descriptor(2, "\x20c", "\x20d"), 30, strings.Repeat("n", 300))
	mem := vfs.NewCrashableMem()
	o := testOptions(mem)
	o.SnapshotInMemoryBytes = -1
	s := oldReplica(t, o)
	must(t, s.Flush())
	before := readFile(t, mem, newestFile(t, mem, "MANIFEST-", ""))
	must(t, installNew(transfer(t, from, s, 2)))
	s.put(t, true, "k", "v") // the next commit records that the install happened
	clone := mem.CrashClone(vfs.CrashCloneCfg{})
	must(t, s.Close())
	must(t, writeFile(clone, newestFile(t, clone, "MANIFEST-", ""), before))
	_, err := Open(testOptions(clone))
	wantError(t, err, ErrRolledBack)
}

func TestInstallFailsCleanlyWhenTheDiskRefuses(t *testing.T) {
	t.Parallel()
	from := openTest(t)
	fill(t, from, descriptor(2, "\x20c", "\x20d"), 300, strings.Repeat("n", 300))
	var broken atomic.Bool
	inject := errorfs.InjectorFunc(func(op errorfs.Op) error {
		table := strings.Contains(op.Path, "engine") && strings.HasSuffix(op.Path, ".sst")
		if broken.Load() && (op.Kind == errorfs.OpLink || op.Kind == errorfs.OpCreate && table) {
			return errors.New("no more files")
		}
		return nil
	})
	o := testOptions(errorfs.Wrap(vfs.NewMem(), inject))
	o.SnapshotInMemoryBytes = -1
	s := oldReplica(t, o)
	before := content(t, s)
	must(t, s.Flush()) // a flush without space would block the install
	broken.Store(true)
	err := installNew(transfer(t, from, s, 2))
	broken.Store(false)
	if err == nil || content(t, s) != before {
		t.Errorf("a failed install changed the replica: %v", err)
	}
	if names, _ := s.fs.List("data/snapshots"); len(names) != 0 {
		t.Errorf("a failed install left %v", names)
	}
	must(t, installNew(transfer(t, from, s, 2)))
	must(t, s.Close())
	must(t, mustOpen(t, o).Close())
}

// A node may receive a snapshot of a range while it is sending one from its old replica.
func TestOutgoingSnapshotOutlivesAnIngestOverIt(t *testing.T) {
	t.Parallel()
	from := openTest(t)
	fill(t, from, descriptor(2, "\x20c", "\x20d"), 300, strings.Repeat("n", 300))
	o := testOptions(vfs.NewMem())
	o.SnapshotInMemoryBytes = -1
	s := oldReplica(t, o)
	must(t, s.Flush())
	want := replicaContent(t, s, 2)
	out, err := s.NewSnapshot(2)
	must(t, err)
	must(t, installNew(transfer(t, from, s, 2)))
	must(t, s.Flush())
	must(t, s.Compact())
	var got strings.Builder
	rs := out.State()
	fmt.Fprintf(&got, "%v %v %v\n", rs.Descriptor, rs.Replica, rs.Applied)
	for {
		chunk, err := out.Next()
		if errors.Is(err, io.EOF) {
			break
		}
		must(t, err)
		got.Write(chunk)
	}
	out.Close()
	if got.String() != want {
		t.Error("the snapshot changed under its reader")
	}
	must(t, s.Close())
}

func TestDamagedOrForeignChunksAreRefused(t *testing.T) {
	t.Parallel()
	s := openTest(t)
	fill(t, s, descriptor(2, "\x20c", "\x20d"), 30, "v")
	out, err := s.NewSnapshot(2)
	must(t, err)
	defer out.Close()
	good, err := out.Next()
	must(t, err)
	h := &metapb.SnapshotHeader{RangeId: 2, Descriptor_: out.State().Descriptor,
		Applied: out.State().Applied}
	receive := func(threshold int64, chunks ...[]byte) (err error) {
		s.o.SnapshotInMemoryBytes = threshold
		in, err := s.ReceiveSnapshot(h)
		must(t, err)
		defer in.Discard()
		for _, c := range chunks {
			if err := in.Add(c); err != nil {
				return err
			}
		}
		return nil
	}
	pack := func(ks ...[]byte) []byte {
		var w chunkWriter
		for _, k := range ks {
			w.add(k, []byte("v"))
		}
		return w.take()
	}
	lied := func() []byte { // a wrong count with a correct checksum
		var w chunkWriter
		w.add(versionKey("\x20c", 1), nil)
		w.n = 2
		return w.take()
	}()
	rng := rand.New(rand.NewPCG(1, 2))
	for _, threshold := range modes() {
		must(t, receive(threshold, good))
		for range 100 {
			bad := append([]byte(nil), good...)
			bad[rng.IntN(len(bad))] ^= 1 << rng.IntN(8)
			wantError(t, receive(threshold, bad), ErrBadSnapshot)
			wantError(t, receive(threshold, good[:rng.IntN(len(good))]), ErrBadSnapshot)
		}
		for _, bad := range [][]byte{
			pack(versionKey("\x20b", 1)), pack(versionKey("\x20d", 0)),
			pack(versionKey("\x20d", 1)), pack(versionKey("\x03\x20d", 1)),
			pack(versionKey("\x03\x20b", 1)), pack(keys.Range(2, keys.RangeHardState)),
			pack(keys.Node(keys.NodeIdentity)), pack([]byte("\x20c!")),
			pack(versionKey("\x20cc", 1), versionKey("\x20cb", 1)),
			pack(versionKey("\x20cc", 1), versionKey("\x20cc", 1)),
			pack(versionKey("\x20cc", 1), versionKey("\x03\x20c", 1)), lied,
		} {
			wantError(t, receive(threshold, bad), ErrBadSnapshot)
		}
		wantError(t, receive(threshold, good, good), ErrBadSnapshot) // a chunk twice
	}
	for _, bad := range []*metapb.SnapshotHeader{{}, {RangeId: 2}, {RangeId: 3,
		Descriptor_: h.Descriptor_, Applied: h.Applied}, {RangeId: 2, Descriptor_: h.Descriptor_}} {
		_, err := s.ReceiveSnapshot(bad)
		wantError(t, err, ErrBadSnapshot)
	}
}

func TestRemovedReplicaIsNotInstalledAgain(t *testing.T) {
	t.Parallel()
	s := openTest(t)
	fill(t, s, descriptor(2, "\x20c", "\x20d"), 3, "v")
	s.with(t, true, func(b *Batch) { must(t, s.Log().PutTombstone(b, 2, 7)) })
	before := content(t, s)
	in := transfer(t, s, s, 2)
	wantError(t, installNew(in), ErrTombstone)
	in = transfer(t, s, s, 2)
	err := in.Install(hardStateProto(4, 0, 50), 7, []byte("\x20x"), []byte("\x20z"))
	if err == nil || content(t, s) != before {
		t.Errorf("disjoint spans: %v", err)
	}
	in = transfer(t, s, s, 2)
	must(t, in.Install(hardStateProto(4, 0, 0), 7, nil, nil))
	wantViolation(t, func() { // an older term
		_ = transfer(t, s, s, 2).Install(hardStateProto(3, 0, 50), 7, nil, nil)
	})
}

func TestSnapshotOfAnEmptyRangeClearsTheOldOne(t *testing.T) {
	t.Parallel()
	from := openTest(t)
	from.with(t, true, func(b *Batch) {
		must(t, from.State().PutDescriptor(b, 2, 1, descriptor(2, "\x20c", "\x20d")))
		must(t, from.State().PutApplied(b, 2, &metapb.AppliedState{Index: 50, Term: 4}))
	})
	s := oldReplica(t, testOptions(vfs.NewMem()))
	must(t, installNew(transfer(t, from, s, 2)))
	wantOldGone(t, s)
	must(t, s.Close())
}

func TestOutgoingSnapshotOfAMissingReplica(t *testing.T) {
	t.Parallel()
	s := openTest(t)
	_, err := s.NewSnapshot(4)
	wantError(t, err, ErrNoReplica)
	if s.WriteStalled() || s.ReadOnly() {
		t.Error("a fresh store refuses writes")
	}
}

// An ingest waits for a memtable flush and blocks all commits meanwhile. Install therefore does the
// large flush before the ingest, while commits can still proceed.
func TestCommitsContinueWhileAnInstallFlushes(t *testing.T) {
	t.Parallel()
	from := openTest(t)
	fill(t, from, descriptor(2, "\x20c", "\x20d"), 300, strings.Repeat("n", 300))
	var s *Store
	var installing atomic.Bool
	o := testOptions(errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		table := strings.Contains(op.Path, "engine") && strings.HasSuffix(op.Path, ".sst")
		if op.Kind != errorfs.OpCreate || !table || !installing.Swap(false) {
			return nil
		}
		done := make(chan struct{})
		go func() {
			s.put(t, true, "meanwhile", "v")
			close(done)
		}()
		select {
		case <-done:
		case <-time.After(10 * time.Second):
			t.Error("a commit waits for the flush of an install")
		}
		return nil
	})))
	o.SnapshotInMemoryBytes = -1
	s = oldReplica(t, o)
	in := transfer(t, from, s, 2)
	installing.Store(true)
	must(t, installNew(in))
	if installing.Load() {
		t.Error("nothing was flushed")
	}
	must(t, s.Close())
}

// withFrozenNeighbor creates a store with the old replica of range 2 and, to its right, a replica
// that a snapshot of range 2 will subsume.
func withFrozenNeighbor(t tester, o Options, r int) *Store {
	t.Helper()
	s := oldReplica(t, o)
	d := descriptor(3, "\x20e", "\x20f")
	d.RangeId = uint64(r)
	fill(t, s, d, 30, "frozen")
	return s
}

func installSubsuming(t tester, from, s *Store, r int) {
	t.Helper()
	in := transfer(t, from, s, 2)
	in.Subsume(neighborID(r), []byte("\x20e"), []byte("\x20f"))
	must(t, installNew(in))
}

// A snapshot subsumes the replica to its right, whose span it partly covers. Only that replica's
// final tombstone remains, and the records that its own worker will remove.
func TestSnapshotSubsumesItsRightNeighbour(t *testing.T) {
	t.Parallel()
	for name, threshold := range modes() {
		for _, r := range []int{3, 300} { // before and after the neighbors' records
			t.Run(name, func(t *testing.T) {
				t.Parallel()
				from := openTest(t)
				fill(t, from, descriptor(2, "\x20c", "\x20ee"), 400, strings.Repeat("n", 300))
				o := testOptions(vfs.NewMem())
				o.SnapshotInMemoryBytes = threshold
				s := withFrozenNeighbor(t, o, r)
				left, right := replicaContent(t, s, 1), replicaContent(t, s, 9)
				s.wantTombstone(t, neighborID(r), 0) // also caches the absence of a tombstone
				installSubsuming(t, from, s, r)
				_, want, _ := strings.Cut(replicaContent(t, from, 2), "\n")
				if _, got, _ := strings.Cut(replicaContent(t, s, 2), "\n"); got != want {
					t.Error("the installed replica differs from the one sent")
				}
				if replicaContent(t, s, 1) != left || replicaContent(t, s, 9) != right {
					t.Error("a neighbor changed")
				}
				// fill put one key past its end in each of the three spaces.
				if n := strings.Count(content(t, s), "\"frozen\""); n != 3 {
					t.Errorf("%d keys of the subsumed replica are left, want 3", n)
				}
				if next, _ := s.Log().Tombstone(neighborID(r)); next != ids.EveryReplica {
					t.Errorf("tombstone %d", next)
				}
				if got := replicaContent(t, s, neighborID(r)); got != "none" {
					t.Errorf("the subsumed range can still be sent: %s", got)
				}
				if next, _ := s.Log().Tombstone(2); next != 4 {
					t.Errorf("tombstone of the range itself %d", next)
				}
				must(t, s.Close())
			})
		}
	}
}

// A crash at any step leaves either both old replicas or the merged one.
func TestCrashWhileASnapshotSubsumesLeavesOldOrNew(t *testing.T) {
	t.Parallel()
	for name, threshold := range modes() {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			from := openTest(t)
			fill(t, from, descriptor(2, "\x20c", "\x20ee"), 300, strings.Repeat("n", 300))
			mem := &concurrentCrashFS{MemFS: vfs.NewCrashableMem()}
			var clones []*vfs.MemFS
			inject := cloneAt(mem, &clones, 1)
			var recording atomic.Bool
			o := testOptions(errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
				if !recording.Load() {
					return nil
				}
				return inject.MaybeError(op)
			})))
			o.SnapshotInMemoryBytes = threshold
			s := withFrozenNeighbor(t, o, 3)
			must(t, s.Flush())
			before := content(t, s)
			recording.Store(true)
			installSubsuming(t, from, s, 3)
			recording.Store(false)
			after := content(t, s)
			clones = append(clones, mem.CrashClone(vfs.CrashCloneCfg{}))
			must(t, s.Close())
			old, fresh := 0, 0
			for i, clone := range clones {
				o := testOptions(clone)
				o.Create = false
				s := mustOpen(t, o)
				switch content(t, s) {
				case before:
					old++
				case after:
					fresh++
				default:
					t.Errorf("crash %d of %d left a mix of old and new state", i, len(clones))
				}
				must(t, s.Close())
			}
			if fresh == 0 || old == 0 && threshold < 0 {
				t.Errorf("%d old, %d new", old, fresh)
			}
		})
	}
}

func neighborID(r int) ids.RangeID { return ids.RangeID(r) }

// A commit between the flush and the ingest leaves a memtable that overlaps the snapshot. By
// default Pebble would queue the ingested tables behind that memtable, and a crash would lose them
// because the journal cannot replay an ingest.
func TestIngestRacingWithACommitSurvivesAPowerCut(t *testing.T) {
	t.Parallel()
	from := openTest(t)
	fill(t, from, descriptor(2, "\x20c", "\x20d"), 300, strings.Repeat("n", 300))
	for range 5 { // repeat, since the tables might be flushed before the power cut
		var s *Store
		var installing atomic.Bool
		mem := vfs.NewCrashableMem()
		o := testOptions(errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if op.Kind == errorfs.OpLink && installing.Swap(false) {
				s.put(t, true, "meanwhile", "v")
			}
			return nil
		})))
		o.SnapshotInMemoryBytes = -1
		s = oldReplica(t, o)
		in := transfer(t, from, s, 2)
		installing.Store(true)
		must(t, installNew(in))
		cut := mem.CrashClone(vfs.CrashCloneCfg{})
		want := content(t, s)
		must(t, s.Close())
		s = mustOpen(t, testOptions(cut))
		if installing.Load() || content(t, s) != want {
			t.Errorf("the snapshot was lost, or no commit raced with it (%v)", installing.Load())
		}
		must(t, s.Close())
	}
}

// Metrics matter most when a disk hangs, but Pebble's metrics then block on its MANIFEST.
func TestMetricsDoNotBlockWhileTheManifestHangs(t *testing.T) {
	t.Parallel()
	var hang atomic.Bool
	hangs, goOn := make(chan struct{}), make(chan struct{})
	s := mustOpen(t, testOptions(errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		writes := op.Kind.ReadOrWrite() == errorfs.OpIsWrite
		if writes && strings.Contains(op.Path, "MANIFEST") && hang.Swap(false) {
			close(hangs)
			<-goOn
		}
		return nil
	}))))
	s.put(t, true, "a", "b")
	_, _, err := s.CheckDisk()
	must(t, err)
	hang.Store(true)
	_, err = s.db.AsyncFlush()
	must(t, err)
	<-hangs
	rescue := time.AfterFunc(time.Minute, func() { close(goOn) })
	if s.Metrics(); rescue.Stop() {
		close(goOn)
	} else {
		t.Error("Metrics blocked on the disk")
	}
	must(t, s.Close())
}

// BenchmarkSnapshotInstall measures the step that a node does for one snapshot at a time: it
// flushes a megabyte of other writes, and ingests 48 MiB.
func BenchmarkSnapshotInstall(b *testing.B) {
	open := func() *Store {
		o := testOptions(vfs.Default)
		o.Dir, o.Simulated, o.MemTableBytes = b.TempDir(), false, 128<<20
		s := mustOpen(b, o)
		b.Cleanup(func() { must(b, s.Close()) })
		return s
	}
	from, to, value := open(), open(), make([]byte, 16<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(value)
	fill(b, from, descriptor(2, "\x20c", "\x20e"), 1024, string(value))
	for b.Loop() {
		b.StopTimer()
		in := transfer(b, from, to, 2)
		to.with(b, true, func(batch *Batch) {
			for v := range uint64(64) {
				must(b, batch.Pebble().Set(versionKey("\x20x", v+1), value, nil))
			}
		})
		b.StartTimer()
		must(b, in.Install(hardStateProto(4, 0, 50), 1, nil, nil))
	}
}
