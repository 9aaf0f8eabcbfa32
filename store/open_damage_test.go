package store

import (
	"bytes"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// A damaged store must be rejected, never mistaken for a smaller one.

const damageKeys = 400

// filledStore returns the disk of a store that lost power after damageKeys synced commits, some
// flushes and an increment of the identity counter.
func filledStore(t *testing.T, flushEvery int) *vfs.MemFS {
	t.Helper()
	mem := vfs.NewCrashableMem()
	s := mustOpen(t, testOptions(mem))
	for i := range damageKeys {
		s.put(t, true, fmt.Sprintf("k%d", i), strings.Repeat("v", 50))
		if flushEvery > 0 && i%flushEvery == flushEvery-1 {
			must(t, s.Flush())
		}
	}
	must(t, s.Identity().ExtendBound(1<<40))
	clone := mem.CrashClone(vfs.CrashCloneCfg{})
	must(t, s.Close())
	return clone
}

// wantIntactOrRefused opens a store, which must either have all its data or fail with an error that
// names the directory and the remedy. A second attempt must then fail too.
func wantIntactOrRefused(t *testing.T, fs vfs.FS, what string) (refused bool) {
	t.Helper()
	o := testOptions(fs)
	o.Create = true // must not recreate a damaged store
	var line string
	for range 2 {
		s, err := Open(o)
		if err == nil {
			if line != "" {
				t.Fatalf("%s: refused first (%s), then opened", what, line)
			}
			for i := range damageKeys {
				if s.local(t, fmt.Sprintf("k%d", i)) == "" {
					t.Errorf("%s: opened without key %d", what, i)
					break
				}
			}
			must(t, s.Close())
			return false
		}
		line = err.Error()
		if !strings.Contains(line, `"data"`) || !strings.Contains(line, remedyRebuild) ||
			strings.Contains(line, "\n") {
			t.Errorf("%s: error is not one line that names directory and remedy: %q", what, line)
		}
	}
	return true
}

func newestFile(t *testing.T, fs vfs.FS, prefix, suffix string) string {
	t.Helper()
	dir := "data/" + engineDir
	if suffix == ".log" {
		dir = "data/" + journalDir
	}
	names, err := fs.List(dir)
	must(t, err)
	slices.Sort(names)
	slices.Reverse(names)
	for _, n := range names {
		if strings.HasPrefix(n, prefix) && strings.HasSuffix(n, suffix) {
			return dir + "/" + n
		}
	}
	t.Fatalf("no %s…%s among %v", prefix, suffix, names)
	return ""
}

func readFile(t *testing.T, fs vfs.FS, path string) []byte {
	t.Helper()
	f, err := fs.Open(path)
	must(t, err)
	data, err := io.ReadAll(f)
	must(t, err)
	must(t, f.Close())
	return data
}

func flip(t *testing.T, fs vfs.FS, path string, percent int) {
	t.Helper()
	fs = decrypted(fs)
	data := readFile(t, fs, path)
	data[len(data)*percent/100] ^= 0x40
	must(t, writeFile(fs, path, data))
}

func TestAMissingFileIsNotNeededOrRefused(t *testing.T) {
	t.Parallel()
	disk := filledStore(t, 150)
	refused := 0
	for _, path := range files(t, disk, "data") {
		fs := disk.CrashClone(vfs.CrashCloneCfg{})
		must(t, fs.Remove(path))
		if wantIntactOrRefused(t, fs, path+" removed") {
			refused++
		}
	}
	if refused < 3 {
		t.Errorf("only %d missing files were noticed", refused)
	}
}

func TestFlippedLogByteIsRefused(t *testing.T) {
	t.Parallel()
	disk := filledStore(t, 0)
	for percent := 0; percent < 100; percent += 9 {
		fs := disk.CrashClone(vfs.CrashCloneCfg{})
		flip(t, fs, newestFile(t, fs, "", ".log"), percent)
		refused := wantIntactOrRefused(t, fs, fmt.Sprintf("log flipped at %d %%", percent))
		if !refused && percent < 90 {
			t.Errorf("a flip at %d %% of the log went unnoticed", percent)
		}
	}
}

func TestLostLogTailIsRefused(t *testing.T) {
	t.Parallel()
	disk := filledStore(t, 0)
	for _, percent := range []int{0, 30, 60, 90, 98} {
		fs := disk.CrashClone(vfs.CrashCloneCfg{})
		path := newestFile(t, fs, "", ".log")
		data := readFile(t, fs, path)
		must(t, writeFile(fs, path, data[:len(data)*percent/100]))
		if !wantIntactOrRefused(t, fs, fmt.Sprintf("log cut at %d %%", percent)) {
			t.Errorf("a log cut at %d %% went unnoticed", percent)
		}
	}
}

// Pebble treats a damaged MANIFEST record as the end of the file. Nothing is lost as long as the
// journal can replay the contents of the lost tables.
func TestFlippedManifestByteIsRefusedOrRepaired(t *testing.T) {
	t.Parallel()
	disk := filledStore(t, damageKeys/20)
	for percent := 1; percent < 100; percent += 7 {
		fs := disk.CrashClone(vfs.CrashCloneCfg{})
		flip(t, fs, newestFile(t, fs, "MANIFEST-", ""), percent)
		wantIntactOrRefused(t, fs, fmt.Sprintf("MANIFEST flipped at %d %%", percent))
	}
}

func TestLostTablesThatTheJournalCannotReplaceAreDetected(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	s := mustOpen(t, testOptions(mem))
	before := readFile(t, mem, newestFile(t, mem, "MANIFEST-", ""))
	for i := range damageKeys {
		s.put(t, false, fmt.Sprintf("k%d", i), strings.Repeat("v", 8<<10))
	}
	must(t, s.Flush())
	must(t, s.DeleteObsoleteSegments())
	must(t, syncDir(mem, "data/"+journalDir))
	if n := s.journal.log.Load().Oldest(); n == 1 {
		t.Fatal("the journal is still complete: the setup failed")
	}
	must(t, s.Identity().ExtendBound(5))
	clone := mem.CrashClone(vfs.CrashCloneCfg{})
	must(t, s.Close())
	must(t, writeFile(clone, newestFile(t, clone, "MANIFEST-", ""), before))
	_, err := Open(testOptions(clone))
	wantError(t, err, ErrRolledBack)
	if !strings.Contains(err.Error(), "tables are missing") {
		t.Errorf("the error gives the wrong reason: %v", err)
	}
}

// Whichever segment is lost, either the store or the logs that need it fail to open.
func TestLostSegmentIsAlwaysDetected(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	o := testOptions(mem)
	o.Simulated = true // small segments
	s := mustOpen(t, o)
	const ranges, last = 5, 40
	for r := ids.RangeID(1); r <= ranges; r++ {
		g := mustGroup(t, s, r)
		for i := uint64(1); i <= last; i++ {
			es := entries(i, i, 1)
			es[0].Data = make([]byte, 4<<10)
			s.with(t, true, func(b *Batch) {
				must(t, g.Append(b, es))
				must(t, g.SetHardState(b, hardStateProto(1, 0, i)))
			})
		}
	}
	must(t, s.Flush())
	disk := mem.CrashClone(vfs.CrashCloneCfg{})
	must(t, s.Close())
	segments, err := disk.List("data/" + journalDir)
	must(t, err)
	for _, name := range segments {
		o.FS = disk.CrashClone(vfs.CrashCloneCfg{})
		must(t, o.FS.Remove("data/"+journalDir+"/"+name))
		s, err := Open(o)
		if err != nil {
			wantError(t, err, ErrRolledBack)
			continue
		}
		refused := 0
		for r := ids.RangeID(1); r <= ranges; r++ {
			if g, err := s.Log().Group(r); err != nil {
				refused++
			} else if g.last() != last {
				t.Errorf("without %s the log of %v ends at %d", name, r, g.last())
			}
		}
		if refused == 0 {
			t.Errorf("the loss of %s went unnoticed", name)
		}
		must(t, s.Close())
	}
	if len(segments) < 4 {
		t.Errorf("only %d segments", len(segments))
	}
}

// The engine may look complete although the journal has lost entries of Raft's logs.
func TestAJournalThatEndsBeforeTheTablesIsRefused(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	s := mustOpen(t, testOptions(mem))
	g := mustGroup(t, s, 1)
	before := mem.CrashClone(vfs.CrashCloneCfg{})
	s.with(t, true, func(b *Batch) {
		must(t, g.Append(b, entries(1, 5, 1)))
		must(t, g.SetHardState(b, hardStateProto(1, 0, 0)))
	})
	must(t, s.Flush())
	clone := mem.CrashClone(vfs.CrashCloneCfg{})
	must(t, s.Close())
	path := newestFile(t, clone, "", ".log")
	must(t, writeFile(clone, path, readFile(t, before, path)))
	_, err := Open(testOptions(clone))
	wantError(t, err, ErrRolledBack)
	must(t, clone.Remove(path))
	_, err = Open(testOptions(clone))
	wantError(t, err, ErrRolledBack)
}

func TestOldCopyOfTheDatabaseIsRefused(t *testing.T) {
	t.Parallel()
	mem := vfs.NewCrashableMem()
	s := mustOpen(t, testOptions(mem))
	old := mem.CrashClone(vfs.CrashCloneCfg{})
	must(t, s.Identity().ExtendBound(7))
	must(t, s.Close())
	for i := range uint64(2) { // pair the latest identity files with the old database
		must(t, writeFile(old, "data/"+identityFile(i), readFile(t, mem, "data/"+identityFile(i))))
	}
	_, err := Open(testOptions(old))
	wantError(t, err, ErrRolledBack)
}

// A partially emptied directory must not be treated as a new store.
func TestRecordsWithoutDatabaseAndDatabaseWithoutRecordsAreRefused(t *testing.T) {
	t.Parallel()
	disk := filledStore(t, 100)
	fs := disk.CrashClone(vfs.CrashCloneCfg{})
	must(t, fs.RemoveAll("data/engine"))
	_, err := Open(testOptions(fs))
	wantError(t, err, ErrRolledBack)

	fs = disk.CrashClone(vfs.CrashCloneCfg{})
	must(t, fs.Remove("data/IDENTITY-A"))
	must(t, fs.Remove("data/IDENTITY-B"))
	_, err = Open(testOptions(fs))
	wantError(t, err, ErrRolledBack)

	fs = disk.CrashClone(vfs.CrashCloneCfg{})
	other := mustOpen(t, func() Options {
		o := testOptions(fs)
		o.Dir, o.Random = "other", counting(5000)
		return o
	}())
	must(t, other.Close())
	must(t, fs.Remove("data/IDENTITY-A"))
	must(t, writeFile(fs, "data/IDENTITY-B", readFile(t, fs, "other/IDENTITY-B")))
	_, err = Open(testOptions(fs))
	wantError(t, err, ErrRolledBack)
}

// A crash may tear one identity file, and the other one suffices. Two torn files mean damage.
func TestOneDamagedIdentityFileIsSurvived(t *testing.T) {
	t.Parallel()
	disk := filledStore(t, 0)
	for i := range uint64(2) {
		fs := disk.CrashClone(vfs.CrashCloneCfg{})
		must(t, writeFile(fs, "data/"+identityFile(i), []byte("flotilla ident")))
		s := mustOpen(t, testOptions(fs))
		if r := s.Identity().Record(); r.Bound != 1<<40 || r.Incarnation != 2 {
			t.Errorf("without %s: %+v", identityFile(i), r)
		}
		must(t, s.Close())
		s = mustOpen(t, testOptions(fs))
		must(t, s.Close())
	}
	for i := range uint64(2) {
		must(t, writeFile(disk, "data/"+identityFile(i), []byte("flotilla ident")))
	}
	_, err := Open(testOptions(disk))
	wantError(t, err, ErrUnreadable)
}

// A damaged block is never served: the node stops.
func TestFlippedTableByteIsFatalOrHarmless(t *testing.T) {
	t.Parallel()
	mem := vfs.NewMem()
	o := testOptions(mem)
	o.Simulated = true // no background reads: the first reader of the block finds the damage
	s := mustOpen(t, o)
	for i := range damageKeys {
		s.put(t, true, fmt.Sprintf("k%d", i), strings.Repeat("v", 50))
	}
	must(t, s.Flush())
	must(t, s.Close())
	path, stopped := newestFile(t, mem, "", ".sst"), 0
	whole := readFile(t, mem, path)
	for percent := 2; percent < 100; percent += 8 {
		must(t, writeFile(mem, path, whole))
		flip(t, mem, path, percent)
		func() {
			var s *Store
			defer func() {
				if recover() != nil {
					stopped++
				}
				if s != nil {
					must(t, s.Close())
				}
			}()
			var err error
			if s, err = Open(o); err != nil {
				stopped++
				return
			}
			for i := range damageKeys {
				v, err := s.State().GetLocal(fmt.Sprintf("k%d", i))
				if err != nil {
					stopped++
					return
				}
				if string(v) != strings.Repeat("v", 50) {
					t.Errorf("flip at %d %%: key %d reads %q", percent, i, v)
				}
			}
		}()
	}
	if stopped == 0 {
		t.Error("no bit flip was detected")
	}
}

// pageCacheFS models what Linux does after a failed writeback: the data stays readable in the page
// cache, later syncs succeed, and the disk never gets it.
type pageCacheFS struct {
	*vfs.MemFS // the disk

	mu      sync.Mutex
	failing string            // writes to files with this in their name stay in the cache
	syncErr error             // error returned by syncing such a file
	cached  map[string][]byte // per file, the cached bytes after its on-disk contents
}

func (c *pageCacheFS) fail(names string, syncErr error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.failing, c.syncErr = names, syncErr
}

func (c *pageCacheFS) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := c.MemFS.Create(name, category)
	return &pageCacheFile{f, c, name}, err
}

func (c *pageCacheFS) Open(name string, opts ...vfs.OpenOption) (vfs.File, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	f, err := c.MemFS.Open(name, opts...)
	if err != nil || len(c.cached[name]) == 0 {
		return f, err
	}
	defer f.Close()
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	data := make([]byte, info.Size())
	if _, err := f.ReadAt(data, 0); err != nil {
		return nil, err
	}
	return &cachedFile{vfs.NewMemFile(slices.Concat(data, c.cached[name])), data}, nil
}

func (c *pageCacheFS) Rename(from, to string) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.cached, to)
	return c.MemFS.Rename(from, to)
}

// cachedFile is a file open for reading whose cached pages are not all on disk.
type cachedFile struct {
	vfs.File
	onDisk []byte
}

// a no-op, because the kernel has marked the pages clean
func (f *cachedFile) Sync() error           { return nil }
func (f *cachedFile) Uncached() io.ReaderAt { return bytes.NewReader(f.onDisk) }

// pageCacheFile is a pageCacheFS file that is open for writing.
type pageCacheFile struct {
	vfs.File
	c    *pageCacheFS
	name string
}

func (f *pageCacheFile) fails() bool {
	return f.c.failing != "" && strings.Contains(f.name, f.c.failing)
}

func (f *pageCacheFile) Write(p []byte) (int, error) {
	f.c.mu.Lock()
	defer f.c.mu.Unlock()
	if !f.fails() {
		return f.File.Write(p)
	}
	f.c.cached[f.name] = append(f.c.cached[f.name], p...)
	return len(p), nil
}

func (f *pageCacheFile) SyncData() error { return f.Sync() }

func (f *pageCacheFile) Sync() error {
	f.c.mu.Lock()
	defer f.c.mu.Unlock()
	if f.fails() {
		return f.c.syncErr
	}
	return f.File.Sync()
}

// restartAndReboot restarts the store with the page cache as it is, writes, and then reboots.
func restartAndReboot(t *testing.T, disk *pageCacheFS) {
	t.Helper()
	disk.fail("", nil)
	s := mustOpen(t, testOptions(disk))
	s.put(t, true, "after", "1")
	must(t, s.DeleteObsoleteSegments())
	rebooted := disk.CrashClone(vfs.CrashCloneCfg{})
	must(t, s.Close())

	s = mustOpen(t, testOptions(rebooted))
	for _, key := range []string{"before", "after"} {
		if s.local(t, key) != "1" {
			t.Errorf("the acknowledged write of %q is lost", key)
		}
	}
	must(t, s.Close())
}

func TestARestartAfterAFailedJournalSyncSurvivesAReboot(t *testing.T) {
	t.Parallel()
	remedies := map[syscall.Errno]string{syscall.EIO: remedyDevice, syscall.ENOSPC: remedySpace}
	for errno, remedy := range remedies {
		disk := &pageCacheFS{MemFS: vfs.NewCrashableMem(), cached: map[string][]byte{}}
		s := mustOpen(t, testOptions(disk))
		s.put(t, true, "before", "1")
		disk.fail(journalDir, errno)
		func() {
			defer func() {
				msg := fmt.Sprint(recover())
				if !strings.Contains(msg, errno.Error()) || !strings.Contains(msg, remedy) {
					t.Errorf("the store stopped without the cause or the remedy: %s", msg)
				}
			}()
			s.put(t, true, "during", "1")
		}()
		wantError(t, s.Close(), errno)
		restartAndReboot(t, disk)
	}
}

// This relies on Pebble, which writes a new MANIFEST when it opens.
func TestARestartAfterAFailedManifestSyncSurvivesAReboot(t *testing.T) {
	t.Parallel()
	disk := &pageCacheFS{MemFS: vfs.NewCrashableMem(), cached: map[string][]byte{}}
	s := mustOpen(t, testOptions(disk))
	s.put(t, true, "before", "1")
	// Pebble would exit the process on a sync error here. Closing the store leaves the same files
	// behind.
	disk.fail("MANIFEST", nil)
	must(t, s.Flush())
	must(t, s.Close())
	restartAndReboot(t, disk)
}
