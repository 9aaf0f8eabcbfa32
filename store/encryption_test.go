package store

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/flotilla-kv/flotilla/store/encfs"
	"github.com/flotilla-kv/flotilla/store/wal"
)

const plantedValue = "planted-value-"

func openWith(fs vfs.FS, keys encfs.Keys) (*Store, error) {
	o := testOptions(fs)
	o.Keys = keys
	return Open(o)
}

func fillPlanted(t *testing.T, fs vfs.FS, keys encfs.Keys) {
	t.Helper()
	s, err := openWith(fs, keys)
	must(t, err)
	for i := range 30 {
		if s.put(t, true, fmt.Sprint(i), fmt.Sprint(plantedValue, i)); i%10 == 5 {
			must(t, s.Flush())
		}
	}
	must(t, s.Close())
}

func plantedStore(t *testing.T, keys encfs.Keys) *vfs.MemFS {
	t.Helper()
	disk := vfs.NewCrashableMem()
	fillPlanted(t, disk, keys)
	return clone(disk)
}

func clone(disk *vfs.MemFS) *vfs.MemFS { return disk.CrashClone(vfs.CrashCloneCfg{}) }

func wantPlanted(t *testing.T, fs vfs.FS, keys encfs.Keys) {
	t.Helper()
	s, err := openWith(fs, keys)
	must(t, err)
	for i := range 30 {
		if got := s.local(t, fmt.Sprint(i)); got != fmt.Sprint(plantedValue, i) {
			t.Errorf("key %d has %q", i, got)
		}
	}
	must(t, s.Close())
}

// rawContents returns the bytes on disk, by path.
func rawContents(t *testing.T, fs vfs.FS) map[string]string {
	t.Helper()
	all := map[string]string{}
	for _, path := range files(t, fs, "data") {
		if fs.PathBase(path) != lockFile {
			all[path] = string(readFile(t, fs, path))
		}
	}
	return all
}

func destroySlots(t *testing.T, fs vfs.FS, path string, slots ...int) {
	t.Helper()
	data := readFile(t, fs, path)
	data = append(data, make([]byte, max(encfs.HeaderBytes-len(data), 0))...)
	for _, slot := range slots {
		copy(data[slot*encfs.HeaderBytes/2:], bytes.Repeat([]byte{0xa5}, encfs.HeaderBytes/2))
	}
	must(t, writeFile(fs, path, data))
	must(t, syncDir(fs, fs.PathDir(path)))
}

func TestOnlyAPlainStoreShowsItsValuesOnDisk(t *testing.T) {
	t.Parallel()
	for _, keys := range []encfs.Keys{nil, keysOf(1)} {
		all := slices.Collect(maps.Values(rawContents(t, plantedStore(t, keys))))
		if shown := strings.Contains(strings.Join(all, ""), plantedValue); shown != (keys == nil) {
			t.Errorf("keys %v: values are on disk: %v", keys, shown)
		}
	}
}

func TestTheWrongKeysChangeNothingAndAreNotCorruption(t *testing.T) {
	t.Parallel()
	one, two := keysOf(1).ID(), keysOf(2).ID()
	damages := map[string]func(disk *vfs.MemFS){
		"intact": func(*vfs.MemFS) {},
		"without identity files": func(disk *vfs.MemFS) {
			must(t, errors.Join(disk.RemoveAll("data/"+identityFile(0)), disk.RemoveAll("data/"+identityFile(1))))
		},
		"without an engine":   func(disk *vfs.MemFS) { must(t, disk.RemoveAll("data/"+engineDir)) },
		"with a damaged slot": func(disk *vfs.MemFS) { destroySlots(t, disk, newestFile(t, disk, "", ".sst"), 0) },
	}
	halfRotated := plantedStore(t, keysOf(1))
	must(t, keysOf(2, 1).Reseal(halfRotated, newestFile(t, halfRotated, "", ".log"), wal.Evict))
	for _, c := range []struct {
		disk  *vfs.MemFS
		given encfs.Keys
		want  string
	}{
		{plantedStore(t, keysOf(1)), nil, "store key " + one},
		{plantedStore(t, keysOf(1)), keysOf(2, 3), "store key " + one},
		{plantedStore(t, nil), keysOf(1), "not encrypted"},
		{halfRotated, keysOf(1), "store key " + two},
	} {
		for name, damage := range damages {
			disk := clone(c.disk)
			damage(disk)
			before := rawContents(t, disk)
			_, opening := openWith(disk, c.given)
			_, inspecting := inspect(disk, "data", c.given)
			for _, err := range []error{opening, inspecting} {
				if _, corrupt := Corrupt(err); !errors.Is(err, ErrWrongKey) || corrupt ||
					!strings.Contains(err.Error(), c.want) {
					t.Errorf("%s, keys %v: got %v, want %q", name, c.given, err, c.want)
				}
			}
			if !maps.Equal(before, rawContents(t, disk)) {
				t.Errorf("%s, keys %v: the directory has changed", name, c.given)
			}
		}
	}
}

// tearingFS calls cut before each write of a slot, with the disk as a power cut could leave it: all
// blocks that were written and not synced are destroyed.
type tearingFS struct {
	*vfs.MemFS
	t   *testing.T
	cut func(disk *vfs.MemFS)

	mu       sync.Mutex
	unsynced map[string][]int
}

func (c *tearingFS) OpenReadWrite(
	name string, category vfs.DiskWriteCategory, opts ...vfs.OpenOption,
) (vfs.File, error) {
	f, err := c.MemFS.OpenReadWrite(name, category, opts...)
	if err != nil || c.PathDir(name) == "data" {
		return f, err
	}
	return tearingFile{f, c, name}, nil
}

type tearingFile struct {
	vfs.File
	c    *tearingFS
	name string
}

func (f tearingFile) WriteAt(p []byte, offset int64) (int, error) {
	c := f.c
	c.mu.Lock()
	defer c.mu.Unlock()
	c.unsynced[f.name] = append(c.unsynced[f.name], int(offset)/len(p))
	disk := clone(c.MemFS)
	for name, slots := range c.unsynced {
		destroySlots(c.t, disk, name, slots...)
	}
	c.cut(disk)
	return f.File.WriteAt(p, offset)
}

func (f tearingFile) SyncData() error {
	f.c.mu.Lock()
	defer f.c.mu.Unlock()
	delete(f.c.unsynced, f.name)
	return f.File.SyncData()
}

// cutsOfRotation rotates from key 1 to key 2, and returns the disk after a power cut at each write.
func cutsOfRotation(t *testing.T, disk *vfs.MemFS) (cuts []*vfs.MemFS) {
	t.Helper()
	fs := &tearingFS{MemFS: disk, t: t, unsynced: map[string][]int{}}
	fs.cut = func(disk *vfs.MemFS) { cuts = append(cuts, disk) }
	wantPlanted(t, fs, keysOf(2, 1))
	return cuts
}

func TestARotationSurvivesAPowerCutAtEveryWrite(t *testing.T) {
	t.Parallel()
	disk := plantedStore(t, keysOf(1))
	must(t, Directory{disk, "data"}.SetAside("old"))
	fillPlanted(t, disk, keysOf(1))
	disk = clone(disk)
	aside := Directory{disk, "data/" + DamagedDir + "/old"}
	// Pebble does not sync its empty marker files, so the crash has taken their headers.
	sealedAside := checkHeaders(disk, keysOf(1), aside.sealedFiles()).opened
	writes := 2 * (sealedAside + checkHeaders(disk, keysOf(1), Directory{disk, "data"}.sealedFiles()).opened)
	cuts := cutsOfRotation(t, disk)
	if len(cuts) != writes || sealedAside < 5 {
		t.Fatalf("%d writes, want %d", len(cuts), writes)
	}
	for i, cut := range cuts {
		if i%8 == 0 { // the power fails again while the rotation resumes
			cuts = append(cuts, cutsOfRotation(t, clone(cut))[0])
		}
	}
	for _, cut := range cuts {
		wantPlanted(t, cut, keysOf(2, 1))
		rotated := clone(cut)
		if _, err := openWith(rotated, keysOf(1)); !errors.Is(err, ErrWrongKey) {
			t.Fatalf("the old key still opens the store: %v", err)
		}
		wantPlanted(t, rotated, keysOf(2))
		h := checkHeaders(rotated, keysOf(2), aside.sealedFiles())
		if h.opened != sealedAside || len(h.stale) > 0 {
			t.Fatalf("the store that was set aside is not rotated: %+v", h)
		}
	}
}

func TestARotationDoesNotSkipAFileThatItCannotRead(t *testing.T) {
	t.Parallel()
	disk := plantedStore(t, keysOf(1))
	table := newestFile(t, disk, "", ".sst")
	_, err := openWith(errorfs.Wrap(disk, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Path == table && op.Kind == errorfs.OpFileReadAt {
			return syscall.EIO
		}
		return nil
	})), keysOf(2, 1))
	if _, corrupt := Corrupt(err); err == nil || corrupt || !strings.Contains(err.Error(), table) {
		t.Errorf("corrupt: %v, %v", corrupt, err)
	}
	wantPlanted(t, disk, keysOf(1)) // the rotation has not begun
}

func TestASlotThatCannotBeRepairedDoesNotStopTheStore(t *testing.T) {
	t.Parallel()
	disk := plantedStore(t, keysOf(1))
	table := newestFile(t, disk, "", ".sst")
	destroySlots(t, disk, table, 0)
	wantPlanted(t, errorfs.Wrap(disk, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Path == table && op.Kind == errorfs.OpFileWriteAt {
			return syscall.EIO
		}
		return nil
	})), keysOf(1))
}

func TestOneDamagedSlotHealsAndTwoAreCorruption(t *testing.T) {
	t.Parallel()
	intact := plantedStore(t, keysOf(1))
	for slot := range 2 {
		disk, table := clone(intact), newestFile(t, intact, "", ".sst")
		for _, path := range (Directory{disk, "data"}).sealedFiles() {
			destroySlots(t, disk, path, slot)
		}
		wantPlanted(t, disk, keysOf(1))
		destroySlots(t, disk, table, 1-slot)
		wantPlanted(t, disk, keysOf(1))
	}
	for _, path := range []string{newestFile(t, intact, "", ".log"), newestFile(t, intact, "MANIFEST-", "")} {
		disk := clone(intact)
		destroySlots(t, disk, path, 0, 1)
		_, err := openWith(disk, keysOf(1))
		if cause, corrupt := Corrupt(err); !corrupt || !strings.Contains(cause, encfs.ErrDamaged.Error()) {
			t.Errorf("%s: %v", path, err)
		}
	}
}

// A power cut keeps any of the blocks that were not synced, with or without the header.
func TestACrashBeforeAHeaderIsSyncedIsNotCorruption(t *testing.T) {
	t.Parallel()
	disk := plantedStore(t, keysOf(1))
	var cuts []*vfs.MemFS
	var mu sync.Mutex
	s, err := openWith(errorfs.Wrap(disk, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileSync || op.Kind == errorfs.OpFileSyncData {
			mu.Lock()
			defer mu.Unlock()
			cut := clone(disk)
			cuts = append(cuts, cut)
			keepOnlyUnsyncedContents(t, disk, cut, op.Path)
		}
		return nil
	})), keysOf(1))
	must(t, err)
	for range 2 { // the second starts a segment
		s.put(t, true, "large", strings.Repeat("x", 600<<10))
	}
	must(t, errors.Join(s.Flush(), s.Close()))
	for _, cut := range cuts {
		wantPlanted(t, cut, keysOf(1))
	}
}

// keepOnlyUnsyncedContents copies a file that was never synced, without its header.
func keepOnlyUnsyncedContents(t *testing.T, from, cut *vfs.MemFS, path string) {
	if info, err := cut.Stat(path); err == nil && !info.IsDir() && info.Size() == 0 &&
		cut.PathDir(path) != "data" {
		must(t, writeFile(cut, path, readFile(t, from, path)))
		destroySlots(t, cut, path, 0, 1)
	}
}
