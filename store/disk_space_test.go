package store

import (
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/fullness"
)

// fullDisk is a file system on which writes to some files fail with ENOSPC while it is full.
type fullDisk struct {
	mem   *vfs.MemFS
	full  atomic.Bool
	files func(path string) bool // selects the affected files; nil means all
	tried chan struct{}          // signaled when such a write fails
}

func newFullDisk() *fullDisk {
	return &fullDisk{mem: vfs.NewCrashableMem(), tried: make(chan struct{}, 1)}
}

func (d *fullDisk) fs() vfs.FS {
	return errorfs.Wrap(d.mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind != errorfs.OpFileWrite && op.Kind != errorfs.OpCreate || !d.full.Load() ||
			d.files != nil && !d.files(op.Path) {
			return nil
		}
		select {
		case d.tried <- struct{}{}:
		default:
		}
		return syscall.ENOSPC
	}))
}

func TestFullnessLevelsHaveHysteresis(t *testing.T) {
	t.Parallel()
	const mib = 1 << 20
	mem := vfs.NewMem()
	o := testOptions(mem)
	o.ReserveBytes = 1000 * mib
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	if total, _, err := s.CheckDisk(); err != nil || total != 0 || s.ReadOnly() {
		t.Fatalf("file system without usage statistics: total %d, read-only %v, %v", total, s.ReadOnly(), err)
	}
	for _, step := range []struct {
		free uint64 // MiB
		want fullness.Level
	}{
		{5000, fullness.Roomy}, {1260, fullness.Roomy}, {1249, fullness.Nearly},
		{1260, fullness.Nearly}, {1499, fullness.Nearly}, {1510, fullness.Roomy},
		{127, fullness.Full}, {150, fullness.Full}, {199, fullness.Nearly},
		{127, fullness.Full}, {1510, fullness.Roomy},
	} {
		mem.TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: step.free * mib, TotalBytes: 9000 * mib})
		_, _, err := s.CheckDisk()
		if err != nil || s.Fullness() != step.want || s.ReadOnly() != (step.want != fullness.Roomy) {
			t.Errorf("%d MiB free: level %d, read-only %v, %v", step.free, s.Fullness(), s.ReadOnly(), err)
		}
	}
}

// However fast writes arrive, the bytes committed between two disk checks must be less than the gap
// between two free-space limits.
func TestWritesTriggerDiskChecks(t *testing.T) {
	t.Parallel()
	o := testOptions(vfs.NewMem())
	o.ReserveBytes, o.MemTableBytes = 64<<20, 256<<20 // a flush would trigger a check too
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	looks, written := 0, 0
	for ; written < int(o.ReserveBytes); written += 64 << 10 {
		s.put(t, false, "k", strings.Repeat("v", 64<<10))
		select {
		case <-s.CheckDiskNow():
			looks++
		default:
		}
	}
	if looks < checksPerReserve-1 || looks > checksPerReserve+2 {
		t.Errorf("%d disk checks requested in %d bytes, want %d", looks, written, checksPerReserve)
	}
}

// When the journal hits a full disk, writers wait. The process must not exit, because it could not
// restart.
func TestWritersWaitForSpaceAndResume(t *testing.T) {
	t.Parallel()
	disk := newFullDisk()
	o := testOptions(disk.fs())
	s := mustOpen(t, o)
	s.put(t, true, "before", "1")
	disk.full.Store(true)
	b := s.NewBatch()
	must(t, s.State().PutLocal(b, "during", []byte("2")))
	pending, err := s.CommitSync(b)
	must(t, err)
	synced := make(chan error, 1)
	go func() { synced <- pending.Wait() }()
	<-disk.tried
	if s.Fullness() != fullness.Full || !s.WriteStalled() {
		t.Error("the store does not report that it is waiting for space")
	}
	if s.local(t, "before") != "1" {
		t.Error("reads fail while the store waits for space")
	}
	disk.full.Store(false)
	must(t, <-synced)
	b.Close()
	if s.Fullness() != fullness.Roomy || s.WriteStalled() {
		t.Error("the store does not report that space is available again")
	}
	crashed := disk.mem.CrashClone(vfs.CrashCloneCfg{})
	must(t, s.Close())
	o.FS = crashed
	s = mustOpen(t, o)
	if s.local(t, "during") != "2" {
		t.Error("a write acknowledged after the wait was lost")
	}
	must(t, s.Close())
}

// Without the wait, Pebble would retry a failed flush in a tight loop.
func TestAFlushWithoutSpaceWaitsInsteadOfFailing(t *testing.T) {
	t.Parallel()
	disk := newFullDisk()
	disk.files = func(path string) bool { return strings.HasSuffix(path, ".sst") }
	s := mustOpen(t, testOptions(disk.fs()))
	s.put(t, true, "k", "v")
	disk.full.Store(true)
	flushed := make(chan error, 1)
	go func() { flushed <- s.Flush() }()
	<-disk.tried
	if n := s.Metrics().BackgroundError; n != 0 {
		t.Errorf("%d flushes failed", n)
	}
	disk.full.Store(false)
	must(t, <-flushed)
	if s.local(t, "k") != "v" {
		t.Error("the flush lost data")
	}
	must(t, s.Close())
}

func TestAStoreClosesWhileAFlushWaitsForSpace(t *testing.T) {
	t.Parallel()
	disk := newFullDisk()
	disk.files = func(path string) bool { return strings.HasSuffix(path, ".sst") }
	o := testOptions(disk.fs())
	s := mustOpen(t, o)
	s.put(t, true, "k", "v")
	disk.full.Store(true)
	if _, err := s.db.AsyncFlush(); err != nil {
		t.Fatal(err)
	}
	<-disk.tried
	must(t, s.Close())
	disk.full.Store(false)
	s = mustOpen(t, o)
	if s.local(t, "k") != "v" {
		t.Error("unflushed data was lost")
	}
	must(t, s.Close())
}

// Other applications may fill the disk completely. The reserve file still lets a node start, or
// keep running.
func TestReserveFileIsReleasedWhenDiskIsFull(t *testing.T) {
	t.Parallel()
	disk := newFullDisk()
	reserved := func() bool { _, err := disk.mem.Stat("data/" + reserveFile); return err == nil }
	disk.files = func(string) bool { return reserved() }
	o := testOptions(disk.fs())
	o.ReserveBytes = 100 << 20
	s := mustOpen(t, o)
	look := func(free uint64) {
		disk.mem.TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: free << 20, TotalBytes: 9000 << 20})
		_, _, err := s.CheckDisk()
		must(t, err)
	}
	if look(1000); reserved() {
		t.Fatal("a disk with free space has a reserve file")
	}
	if look(199); !reserved() {
		t.Fatal("no reserve file on a nearly full disk")
	}
	if look(290); !reserved() {
		t.Fatal("the reserve file was deleted too early")
	}
	if look(301); reserved() {
		t.Fatal("the reserve file was kept after space was freed")
	}
	look(150)
	disk.full.Store(true)
	s.put(t, true, "running", "1")
	if reserved() {
		t.Error("a write succeeded while the reserve file still existed")
	}
	disk.full.Store(false)
	look(150)
	must(t, s.Close())
	disk.full.Store(true)
	s = mustOpen(t, o)
	if s.local(t, "running") != "1" || reserved() {
		t.Error("startup did not use the reserve file")
	}
	must(t, s.Close())
}

func TestStoreIsNotCreatedOnAFullDisk(t *testing.T) {
	t.Parallel()
	disk := newFullDisk()
	disk.full.Store(true)
	_, err := Open(testOptions(disk.fs()))
	wantError(t, err, ErrUnreadable)
}

func TestJournalShrinksOnANearlyFullDisk(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	o := testOptions(mem)
	o.ReserveBytes = 1 << 30
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	for range 60 {
		s.put(t, true, "k", strings.Repeat("v", 100<<10))
	}
	size := func() (sum int64) {
		names, err := mem.List("data/" + journalDir)
		must(t, err)
		for _, name := range names {
			info, err := mem.Stat("data/" + journalDir + "/" + name)
			must(t, err)
			sum += info.Size()
		}
		return sum
	}
	before := size()
	mem.TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: 3 << 29, TotalBytes: 9 << 30})
	for range 2 {
		_, _, err := s.CheckDisk()
		must(t, err)
		must(t, s.Flush())
	}
	if after := size(); after > before/4 || s.local(t, "k") == "" {
		t.Errorf("the journal had %d bytes, and has %d on a nearly full disk", before, after)
	}
}

// Rotating the journal cannot free live entries, so repeated checks of a full disk must not keep
// rotating it.
func TestFullDiskDoesNotRotateTheJournalRepeatedly(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	o := testOptions(mem)
	o.ReserveBytes = 1 << 30
	s := mustOpen(t, o)
	defer func() { must(t, s.Close()) }()
	g := mustGroup(t, s, 1)
	for i := range uint64(4) {
		e := entry(i+1, 1, strings.Repeat("x", 1<<20))
		appendAll(t, s, g, []*raftpb.Entry{e})
	}
	mem.TestingSetDiskUsage(vfs.DiskUsage{AvailBytes: 3 << 29, TotalBytes: 9 << 30})
	before := s.journal.log.Load().Newest()
	for range 20 {
		_, _, err := s.CheckDisk()
		must(t, err)
		s.put(t, true, "k", "v")
	}
	if n := s.journal.log.Load().Newest() - before; n > 2 {
		t.Errorf("%d new segments", n)
	}
}

// While the journal is out of space, Pebble must not flush commits that the journal lacks, even
// when the store closes.
func TestAStoreClosesWhileItsJournalWaitsForSpace(t *testing.T) {
	t.Parallel()
	for _, flush := range []bool{false, true} {
		disk := newFullDisk()
		o := testOptions(disk.fs())
		s := mustOpen(t, o)
		s.put(t, true, "synced", "1")
		disk.full.Store(true)
		s.put(t, false, "not synced", "2")
		if flush {
			_, err := s.db.AsyncFlush()
			must(t, err)
			<-disk.tried
		}
		if err := s.Close(); err == nil {
			t.Error("Close returned no error although pending data could not be written")
		}
		disk.full.Store(false)
		for _, fs := range []vfs.FS{disk.mem.CrashClone(vfs.CrashCloneCfg{}), disk.fs()} {
			o.FS = fs
			s = mustOpen(t, o)
			if s.local(t, "synced") != "1" || s.local(t, "not synced") != "" {
				t.Error("the store lost a commit, or has one that is not in its journal")
			}
			must(t, s.Close())
		}
	}
}
