package store

import (
	"errors"
	"fmt"
	"maps"
	"strings"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

func (s *Store) putVersion(t *testing.T, key string, ts hlc.Timestamp, value string) {
	t.Helper()
	s.with(t, true, func(b *Batch) {
		must(t, b.Pebble().Set(mvcc.AppendKey(nil, []byte(key), ts),
			mvcc.AppendValue(nil, mvcc.Version{Value: []byte(value)}), nil))
	})
}

// verifyAll verifies all files, and returns the first error.
func (s *Store) verifyAll(t *testing.T) error {
	tables, err := s.TableFiles()
	must(t, err)
	for _, table := range tables {
		if err := s.VerifyTable(table); err != nil {
			return err
		}
	}
	return s.VerifyLogs()
}

func TestVerificationFindsDamageInARunningStore(t *testing.T) {
	t.Parallel()
	// The value is short, because Pebble searches a bad block for the flipped bit in quadratic time.
	old := incompressible()[:200]
	for name, damage := range map[string]func(fs vfs.FS) (path string){
		"value of an old version": func(fs vfs.FS) string {
			flipAt(t, fs, newestFile(t, fs, "", ".sst"), old[:16])
			return newestFile(t, fs, "", ".sst")
		},
		"journal": func(fs vfs.FS) string {
			flip(t, fs, newestFile(t, fs, "", ".log"), 50)
			return newestFile(t, fs, "", ".log")
		},
		"MANIFEST": func(fs vfs.FS) string {
			flip(t, fs, newestFile(t, fs, "MANIFEST-", ""), 50)
			return newestFile(t, fs, "MANIFEST-", "")
		},
		"empty MANIFEST": func(fs vfs.FS) string {
			must(t, writeFile(fs, newestFile(t, fs, "MANIFEST-", ""), nil))
			return newestFile(t, fs, "MANIFEST-", "")
		},
	} {
		fs := vfs.NewMem()
		s := mustOpen(t, testOptions(fs))
		s.putVersion(t, " k", 1, old)
		s.putVersion(t, " k", 2, "new")
		must(t, s.Flush())
		must(t, s.verifyAll(t))
		path := damage(fs)
		if err := s.verifyAll(t); err == nil || !strings.Contains(s.Corruption(), path+" is corrupt") {
			t.Errorf("%s: error %v, corruption %q", name, err, s.Corruption())
		}
		must(t, s.Close())
	}
}

func TestAnIOErrorOrAClearedFaultIsNoCorruption(t *testing.T) {
	t.Parallel()
	fs, failing := failingTables(errorfs.OpFileReadAt, syscall.EIO)
	s, table, marker := withTable(t, fs)
	failing.Store(true)
	if err := s.verifyAll(t); err == nil || len(s.Faults()) != 1 || s.Corruption() != "" {
		t.Errorf("with EIO: error %v, faults %v, corruption %q", err, s.Faults(), s.Corruption())
	}
	failing.Store(false)
	if cause := s.Corruption(); cause != "" {
		t.Errorf("after the error has cleared: %q", cause)
	}
	flipAt(t, fs, table, marker)
	if s.Corruption() == "" {
		t.Error("a flipped byte is no corruption")
	}
	must(t, s.Close())
}

func TestOnlyWrongContentsCountAsCorrupt(t *testing.T) {
	t.Parallel()
	disk := filledStore(t, 150)
	openFails := func(fs vfs.FS, newest version.Cluster) (corrupt bool) {
		t.Helper()
		o := testOptions(fs)
		o.Newest = newest
		_, err := Open(o)
		if err == nil {
			t.Fatal("the store opened")
		}
		_, corrupt = Corrupt(err)
		return corrupt
	}
	for _, suffix := range []string{".log", "MANIFEST-000001", "IDENTITY-A"} {
		asText := errors.New(syscall.EIO.Error())
		for _, errno := range []error{syscall.EIO, syscall.EACCES, syscall.ENOSPC, syscall.EINTR, asText} {
			mem := disk.CrashClone(vfs.CrashCloneCfg{})
			must(t, mem.Remove("data/IDENTITY-B"))
			fs := errorfs.Wrap(mem, errorfs.InjectorFunc(func(op errorfs.Op) error {
				if op.Kind == errorfs.OpOpen && strings.HasSuffix(op.Path, suffix) {
					return errno
				}
				return nil
			}))
			if openFails(fs, 0) {
				t.Errorf("%v on %s counts as corruption", errno, suffix)
			}
		}
	}

	fs := disk.CrashClone(vfs.CrashCloneCfg{})
	flip(t, fs, newestFile(t, fs, "", ".log"), 50)
	if !openFails(fs, 0) {
		t.Error("a flipped byte in the journal is no corruption")
	}

	fs = disk.CrashClone(vfs.CrashCloneCfg{})
	must(t, writeFile(fs, "data/engine/marker.format-version.000099.999", nil))
	if openFails(fs, 0) {
		t.Error("a newer Pebble format counts as corruption")
	}

	fs = disk.CrashClone(vfs.CrashCloneCfg{})
	other := newIdentity(7)
	other.Counter = 1000
	must(t, writeFile(fs, "data/IDENTITY-A", encodeIdentity(other)))
	if openFails(fs, 0) {
		t.Error("the identity of another store counts as corruption")
	}
	other.Version = version.Newest + 1
	must(t, writeFile(fs, "data/IDENTITY-A", encodeIdentity(other)))
	if openFails(fs, 0) {
		t.Error("a newer format counts as corruption")
	}
}

// contents returns all files under data.
func contents(t *testing.T, fs vfs.FS) map[string]string {
	all := map[string]string{}
	for _, path := range files(t, fs, "data") {
		all[path] = string(readFile(t, fs, path))
	}
	return all
}

// flushedStore returns the disk of a store whose data is in two tables, and no longer in the
// journal.
func flushedStore(t *testing.T) *vfs.MemFS {
	mem := vfs.NewCrashableMem()
	s := mustOpen(t, testOptions(mem))
	for i := range damageKeys {
		s.putVersion(t, fmt.Sprintf(" k%03d", i), 5, strings.Repeat(fmt.Sprintf("value %03d.", i), 50))
		if i%(damageKeys/2) == damageKeys/2-1 {
			must(t, s.Flush())
		}
	}
	must(t, s.journal.log.Load().Rotate())
	must(t, s.DeleteObsoleteSegments())
	must(t, s.Close())
	return mem.CrashClone(vfs.CrashCloneCfg{})
}

// Pebble would delete the tables that the damaged MANIFEST no longer names.
func TestADamagedManifestLeavesTheDirectoryUnchanged(t *testing.T) {
	t.Parallel()
	fs := flushedStore(t)
	flip(t, fs, newestFile(t, fs, "MANIFEST-", ""), 95)
	must(t, writeFile(fs, "data/LOCK", nil))
	before := contents(t, fs)
	_, err := Open(testOptions(fs))
	if _, corrupt := Corrupt(err); !corrupt {
		t.Fatalf("got %v, want corruption", err)
	}
	if !maps.Equal(before, contents(t, fs)) {
		t.Errorf("the directory has changed to %v", files(t, fs, "data"))
	}
}
