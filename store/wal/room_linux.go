package wal

import (
	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sys/unix"
)

// makeRoom gives a new file its size at once. When a file grows with each record, every sync must
// write the new size, too, which on ext4 takes as long as the record itself. What is behind the
// last record reads as zeros. It is only a matter of speed: without room the file grows. REQUIRES:
// there is space. Where there is not, ext4 gives the file all that is left, and then fails.
func makeRoom(f vfs.File, size int) (made bool) {
	fd := f.Fd()
	return fd != vfs.InvalidFd && unix.Fallocate(int(fd), 0, 0, int64(size)) == nil
}
