package wal

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"unsafe"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	// compareBytes is the size of one read, and a multiple of any block size for direct I/O.
	compareBytes = 1 << 20
	// rewriteFile is the temporary name of a file that is being rewritten.
	rewriteFile = ".rewrite"
)

// errNoDirectIO says that the file system cannot bypass the page cache.
var errNoDirectIO = errors.New("direct I/O is not supported")

// revalidate makes sure that what reads of a file return is on the disk. Recovery calls it for
// the segment that an earlier process was writing, before it relies on the content.
//
// A sync alone is not enough. When writeback fails, Linux reports the error once and marks the
// pages clean. They stay readable in the page cache and every later sync succeeds, but the disk
// never gets them. So after the sync, which saves what a killed process left unsynced, the cached
// content is compared with the disk's. If they differ, the file is replaced by a copy.
//
// Without direct I/O the pages are evicted instead. That discards only data whose sync failed,
// which nobody has acknowledged. It is the second choice because ext4 may answer reads of those
// blocks with EIO until it is mounted again. For the same reason they are not overwritten in place.
func revalidate(fs vfs.FS, path string) error {
	cached, err := fs.Open(path)
	if err != nil {
		return err
	}
	same := true
	if err = cached.Sync(); err == nil {
		same, err = matchesDisk(fs, path, cached)
	}
	if errors.Is(err, errNoDirectIO) {
		same, err = true, Evict(cached)
	}
	if err = errors.Join(err, cached.Close()); err == nil && !same {
		err = rewrite(fs, path)
	}
	if err != nil {
		return fmt.Errorf("sync %s: %w", path, err)
	}
	return nil
}

// matchesDisk reports whether the disk has what cached returns. A block that the disk cannot return
// is a difference.
func matchesDisk(fs vfs.FS, path string, cached vfs.File) (same bool, err error) {
	f, err := fs.Open(path)
	if err != nil {
		return false, err
	}
	defer func() { err = errors.Join(err, f.Close()) }()
	disk, err := bypassCache(f)
	if err != nil {
		return false, err
	}
	want, got := make([]byte, compareBytes), alignedBuffer(compareBytes)
	for offset := int64(0); ; offset += compareBytes {
		n, err := cached.ReadAt(want, offset)
		if err != nil && !errors.Is(err, io.EOF) {
			return false, err
		}
		m, err := disk.ReadAt(got, offset)
		if errors.Is(err, errNoDirectIO) {
			return false, err
		}
		if m < n || !bytes.Equal(want[:n], got[:n]) {
			return false, nil
		}
		if n < compareBytes {
			return true, nil
		}
	}
}

// bypassCache returns a reader of what the disk holds of f, or errNoDirectIO.
func bypassCache(f vfs.File) (io.ReaderAt, error) {
	if model, ok := f.(interface{ Uncached() io.ReaderAt }); ok { // a test's file system
		return model.Uncached(), nil
	}
	if f.Fd() == vfs.InvalidFd {
		return nil, errNoDirectIO
	}
	return directReader(f.Fd())
}

// rewrite replaces a file by a durable copy of itself, atomically.
func rewrite(fs vfs.FS, path string) error {
	dir := files{fs: fs, dir: fs.PathDir(path)}
	temporary := fs.PathJoin(dir.dir, rewriteFile)
	if err := vfs.Copy(fs, path, temporary); err != nil {
		return errors.Join(err, fs.RemoveAll(temporary))
	}
	if err := fs.Rename(temporary, path); err != nil {
		return err
	}
	return dir.syncDir()
}

// Evict drops the clean pages of a file from the page cache, so that the next reads go to the disk.
func Evict(f vfs.File) error {
	if fd := f.Fd(); fd != vfs.InvalidFd {
		return evictPages(fd)
	}
	return nil
}

// alignedBuffer returns a buffer that direct I/O accepts.
func alignedBuffer(size int) []byte {
	const alignment = 64 << 10
	b := make([]byte, size+alignment)
	skip := -int(uintptr(unsafe.Pointer(&b[0]))) & (alignment - 1)
	return b[skip : skip+size]
}
