package wal

import (
	"errors"
	"fmt"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Revalidate makes later reads of a file return what the disk holds. Recovery must call it for each
// file that an earlier process may have been writing, before it relies on the content.
//
// A sync alone is not enough. When writeback fails, Linux reports the error once and marks the
// pages clean. They stay readable in the page cache and every later sync succeeds, but the disk
// never gets them. So after the sync, which saves what a killed process left unsynced, the file's
// pages are evicted. That discards only data whose sync failed, which nobody has acknowledged.
//
// Rejected: writing the tail again. An overwrite in place depends on the state in which the failed
// writeback left the file system's extents, and a copy needs space that a full disk lacks.
func Revalidate(fs vfs.FS, path string) error {
	f, err := fs.Open(path)
	if err != nil {
		return err
	}
	if err = f.Sync(); err == nil {
		err = evict(f)
	}
	if err != nil {
		err = fmt.Errorf("sync %s: %w", path, err)
	}
	return errors.Join(err, f.Close())
}

// evicter is a file that models its own page cache, for tests.
type evicter interface{ Evict() error }

// evict drops the clean pages of a file from the page cache.
func evict(f vfs.File) error {
	if e, ok := f.(evicter); ok {
		return e.Evict()
	}
	if fd := f.Fd(); fd != vfs.InvalidFd {
		return evictPages(fd)
	}
	return nil
}
