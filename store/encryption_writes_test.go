package store

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"os"
	"strings"
	"sync"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/store/encfs"
)

func halfOfUnsynced(seed uint64) vfs.CrashCloneCfg {
	return vfs.CrashCloneCfg{UnsyncedDataPercent: 50, RNG: rand.New(rand.NewPCG(seed, 1))}
}

// writeLog remembers every byte that was ever offered to the disk, by file key and offset.
type writeLog struct {
	t  *testing.T
	mu sync.Mutex
	// offered is indexed by a file's first header, which is as unique as its key.
	offered      map[string][]byte
	writes, full int
	zeros        int // bytes written ahead
}

// offer reports whether the disk is full for this write.
func (l *writeLog) offer(f *loggedFile, p []byte, offset int) (full bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if f.header == "" {
		if f.header = string(p); l.offered[f.header] != nil {
			l.t.Errorf("%s has the header of another file", f.name)
		}
	}
	old := l.offered[f.header]
	old = append(old, make([]byte, max(offset+len(p)-len(old), 0))...)
	for i, b := range p {
		if was := old[offset+i]; was != 0 && was != b {
			l.t.Errorf("offset %d of %s is written twice, with different data", offset+i, f.name)
			break
		}
	}
	copy(old[offset:], p)
	l.offered[f.header] = old
	l.writes++
	return l.writes%37 == 0 && l.full < 10 && offset > 0
}

type loggedFS struct {
	vfs.FS
	log  *writeLog
	root string
}

func (r loggedFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := r.FS.Create(name, c)
	if err != nil || r.PathDir(name) == r.root {
		return f, err
	}
	return &loggedFile{File: f, log: r.log, name: name}, nil
}

func (r loggedFS) OpenReadWrite(
	name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption,
) (vfs.File, error) {
	f, err := r.FS.OpenReadWrite(name, c, opts...)
	if err != nil || r.PathDir(name) == r.root {
		return f, err
	}
	return headerOnlyFile{f, r.log.t}, nil
}

type headerOnlyFile struct {
	vfs.File
	t *testing.T
}

func (f headerOnlyFile) Write([]byte) (int, error) {
	f.t.Error("an existing file is written")
	return 0, os.ErrInvalid
}

func (f headerOnlyFile) WriteAt(p []byte, offset int64) (int, error) {
	if int(offset)+len(p) > encfs.HeaderBytes {
		f.t.Error("the contents of an existing file are overwritten")
	}
	return f.File.WriteAt(p, offset)
}

type loggedFile struct {
	vfs.File
	log          *writeLog
	name, header string
	end          int
}

func (f *loggedFile) Write(p []byte) (n int, err error) {
	if f.log.offer(f, p, f.end) {
		f.log.mu.Lock()
		f.log.full++
		f.log.mu.Unlock()
		n, _ = f.File.Write(p[:len(p)/2])
		err = syscall.ENOSPC
	} else {
		n, err = f.File.Write(p)
	}
	f.end += n
	return n, err
}

func (f *loggedFile) WriteAt(p []byte, offset int64) (int, error) {
	if len(bytes.Trim(p, "\x00")) > 0 {
		f.log.t.Errorf("%s: what is written ahead is not zero on disk", f.name)
	}
	f.log.offer(f, p, int(offset))
	f.log.mu.Lock()
	f.log.zeros += len(p)
	f.log.mu.Unlock()
	return f.File.WriteAt(p, offset)
}

func TestNoOffsetIsWrittenTwiceThroughCrashesAndFullDisks(t *testing.T) {
	t.Parallel()
	log, disk := &writeLog{t: t, offered: map[string][]byte{}}, vfs.NewCrashableMem()
	for life := range 6 {
		s, err := openWith(loggedFS{disk, log, "data"}, keysOf(life+1, life))
		must(t, err)
		if life > 0 && s.local(t, "life") != fmt.Sprint(life-1) {
			t.Errorf("a write of life %d is lost", life-1)
		}
		for i := range 100 {
			s.put(t, i%2 == 0, fmt.Sprint(i), strings.Repeat("v", 100*i))
		}
		must(t, s.Flush())
		s.put(t, true, "life", fmt.Sprint(life))
		s.put(t, false, "unsynced", strings.Repeat("u", 50_000))
		disk = disk.CrashClone(halfOfUnsynced(uint64(life)))
		must(t, s.Close())
	}
	if log.full == 0 {
		t.Error("the disk was never full")
	}
}

// Only a real file system preallocates, and has a page cache to compare with the disk.
func TestAnEncryptedJournalOnARealDisk(t *testing.T) {
	t.Parallel()
	var zeros [2]int
	var sizes [2]int64
	for i, keys := range []encfs.Keys{nil, keysOf(1)} {
		o := testOptions(vfs.Default)
		log := &writeLog{t: t, offered: map[string][]byte{}, full: 10}
		o.Dir, o.Keys, o.MemTableBytes = t.TempDir(), keys, 16<<20
		o.FS = loggedFS{vfs.Default, log, o.Dir}
		s := mustOpen(t, o)
		s.put(t, true, "large", strings.Repeat("v", 1<<20)) // the second segment is preallocated
		for i := range 40 {
			s.put(t, true, "small", fmt.Sprint(i))
		}
		newest := s.path(journalDir, fmt.Sprintf("%010d.log", s.journal.log.Load().Newest()))
		must(t, s.Close())
		before, err := os.Stat(newest)
		must(t, err)
		o.FS = vfs.Default
		s = mustOpen(t, o)
		after, err := os.Stat(newest)
		must(t, err)
		if !os.SameFile(before, after) || s.local(t, "small") != "39" {
			t.Errorf("keys %v: the restart has copied the newest segment, or lost a write", keys)
		}
		must(t, errors.Join(s.VerifyLogs(), s.Close()))
		zeros[i], sizes[i] = log.zeros, before.Size()
	}
	if zeros[0] != zeros[1] || sizes[1] != sizes[0]+encfs.HeaderBytes {
		t.Errorf("plain and encrypted: %v zeros ahead, and sizes %v", zeros, sizes)
	}
}
