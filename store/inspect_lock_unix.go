//go:build unix

package store

import (
	"errors"
	"os"
	"syscall"
)

// lockShared takes a read lock on an open file. It conflicts with the write lock of a running
// store, in both directions, and needs no write access. It reports false if a store holds the lock.
func lockShared(f *os.File) bool {
	err := syscall.FcntlFlock(f.Fd(), syscall.F_SETLK, &syscall.Flock_t{Type: syscall.F_RDLCK})
	// Any other error means that the file system has no locks, so no store can be open on it.
	return !errors.Is(err, syscall.EAGAIN) && !errors.Is(err, syscall.EACCES)
}
