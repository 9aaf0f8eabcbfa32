package store

import (
	"bytes"
	"crypto/rand"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"go.etcd.io/raft/v3/raftpb"
)

// flipAt flips one bit of a file, at the position where marker occurs. A second call restores it.
func flipAt(t *testing.T, fs vfs.FS, path, marker string) {
	t.Helper()
	data, contents := readFile(t, fs, path), readFile(t, decrypted(fs), path)
	at := bytes.Index(contents, []byte(marker))
	if at < 0 {
		t.Fatalf("%s does not hold the marker", path)
	}
	at += len(marker) + len(data) - len(contents) // an encrypted file has a header
	f, err := fs.OpenReadWrite(path, vfs.WriteCategoryUnspecified)
	must(t, err)
	_, err = f.WriteAt([]byte{data[at] ^ 0x40}, int64(at))
	must(t, err)
	must(t, f.Close())
}

// incompressible returns a value that fills a block of a table and appears there verbatim.
func incompressible() string {
	b := make([]byte, 2*blockBytes)
	_, _ = rand.Read(b)
	return string(b)
}

// withTable opens a store whose records "m", "n" and "o" are in separate blocks of one table.
func withTable(t *testing.T, fs vfs.FS) (s *Store, table, marker string) {
	t.Helper()
	o := testOptions(fs)
	o.Simulated = true // no background reads
	s = mustOpen(t, o)
	value := incompressible()
	s.put(t, true, "m", incompressible())
	s.put(t, true, "n", value)
	s.put(t, true, "o", incompressible())
	must(t, s.Flush())
	return s, newestFile(t, fs, "", tableSuffix), value[:16]
}

// wantFault checks that err and the store's only fault are single lines that contain all the parts.
func wantFault(t *testing.T, s *Store, err error, parts ...string) {
	t.Helper()
	faults := s.Faults()
	if len(faults) != 1 {
		t.Fatalf("faults: %v", faults)
	}
	texts := []string{faults[0].Cause + ": " + faults[0].Remedy}
	if err != nil {
		texts = append(texts, Explain(err).Error())
	}
	for _, text := range texts {
		for _, part := range parts {
			if !strings.Contains(text, part) || strings.Contains(text, "\n") {
				t.Errorf("%q is not a single line containing %q", text, part)
			}
		}
	}
}

func wantNoFault(t *testing.T, s *Store) {
	t.Helper()
	if faults := s.Faults(); len(faults) > 0 {
		t.Errorf("faults: %v", faults)
	}
}

func wantReadError(t *testing.T, s *Store, name string) error {
	t.Helper()
	_, err := s.State().GetLocal(name)
	if !IsDiskError(err) {
		t.Fatalf("read of %q: %v, want a disk error", name, err)
	}
	return err
}

func TestACorruptTableIsRememberedUntilItIsIntact(t *testing.T) {
	t.Parallel()
	fs := vfs.NewMem()
	s, table, marker := withTable(t, fs)
	flipAt(t, fs, table, marker)
	wantFault(t, s, wantReadError(t, s, "n"), table+" is corrupt", remedyCorrupt)
	if s.local(t, "o") == "" {
		t.Error("an intact block is not served")
	}
	must(t, s.Close())

	s = mustOpen(t, testOptions(fs))
	wantFault(t, s, nil, table+" is corrupt", remedyCorrupt)
	s.RecheckFaults()
	wantFault(t, s, nil, table)

	flipAt(t, fs, table, marker)
	s.RecheckFaults()
	wantNoFault(t, s)
	must(t, s.Close())

	s = mustOpen(t, testOptions(fs))
	wantNoFault(t, s)
	must(t, s.Close())
}

func TestAFaultEndsWithItsTable(t *testing.T) {
	t.Parallel()
	s, table, _ := withTable(t, vfs.NewMem())
	defer func() { must(t, s.Close()) }()
	_ = s.tableFailed(table, syscall.EIO)
	s.put(t, true, "n", "newer")
	must(t, s.Compact())
	s.RecheckFaults()
	wantNoFault(t, s)
}

// failingTables makes one kind of table operation fail with errno while the flag is set.
func failingTables(kind errorfs.OpKind, errno syscall.Errno) (vfs.FS, *atomic.Bool) {
	on := &atomic.Bool{}
	return errorfs.Wrap(vfs.NewMem(), errorfs.InjectorFunc(func(op errorfs.Op) error {
		if on.Load() && op.Kind == kind && strings.HasSuffix(op.Path, tableSuffix) {
			return errno
		}
		return nil
	})), on
}

func TestAnUnreadableTableIsAFaultWhileReadsFail(t *testing.T) {
	t.Parallel()
	fs, failing := failingTables(errorfs.OpFileReadAt, syscall.EIO)
	s, table, _ := withTable(t, fs)
	defer func() { must(t, s.Close()) }()
	failing.Store(true)
	err := wantReadError(t, s, "n")
	s.RecheckFaults()
	wantFault(t, s, err, table+" cannot be read (input/output error)", remedyDevice)

	failing.Store(false)
	s.RecheckFaults()
	wantNoFault(t, s)
}

func TestRunningOutOfFilesIsNotATableFault(t *testing.T) {
	t.Parallel()
	fs, failing := failingTables(errorfs.OpOpen, syscall.EMFILE)
	s, _, _ := withTable(t, fs)
	defer func() { must(t, s.Close()) }()
	failing.Store(true)
	if text := Explain(wantReadError(t, s, "n")).Error(); !strings.Contains(text, "open file limit") {
		t.Errorf("the error has the wrong remedy: %s", text)
	}
	wantNoFault(t, s)
}

func TestAFailingFlushIsAFaultUntilItSucceeds(t *testing.T) {
	t.Parallel()
	fs, failing := failingTables(errorfs.OpFileWrite, syscall.EIO)
	s := mustOpen(t, testOptions(fs))
	defer func() { must(t, s.Close()) }()
	s.put(t, true, "k", "v")
	failing.Store(true)
	flushed, err := s.db.AsyncFlush()
	must(t, err)
	<-s.FaultsChanged()
	wantFault(t, s, nil, "a flush or compaction failed", "input/output error", remedyDevice)

	failing.Store(false)
	<-flushed
	s.RecheckFaults() // accounts for any retries that failed since the first error
	s.RecheckFaults()
	wantNoFault(t, s)
}

func TestACorruptJournalEntryIsAFault(t *testing.T) {
	t.Parallel()
	fs := vfs.NewMem()
	s := mustOpen(t, testOptions(fs))
	defer func() { must(t, s.Close()) }()
	g := mustGroup(t, s, 7)
	s.with(t, true, func(b *Batch) { must(t, g.Append(b, []*raftpb.Entry{entry(1, 1, "marker, and more")})) })
	g.Close() // empties the cache
	segment := newestFile(t, fs, "", ".log")
	flipAt(t, fs, segment, "marker")
	_, err := g.Entries(1, 2, 1<<20)
	s.RecheckFaults()
	wantFault(t, s, err, segment+" is corrupt", remedyCorrupt)

	flipAt(t, fs, segment, "marker")
	s.RecheckFaults()
	wantNoFault(t, s)
}

func TestSyncFailureAtStartupReportsTheCause(t *testing.T) {
	t.Parallel()
	disk := filledStore(t, 0)
	for errno, remedy := range map[syscall.Errno]string{
		syscall.ENOSPC: remedySpace, syscall.EROFS: remedyReadOnly, syscall.EIO: remedyDevice,
	} {
		_, err := Open(testOptions(errorfs.Wrap(disk, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if op.Kind == errorfs.OpFileSync && strings.HasSuffix(op.Path, ".log") {
				return errno
			}
			return nil
		}))))
		wantError(t, err, ErrUnreadable)
		if !strings.HasSuffix(err.Error(), errno.Error()+": "+remedy) {
			t.Errorf("%v: %v", errno, err)
		}
	}
}
