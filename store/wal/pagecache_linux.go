package wal

import (
	"errors"

	"golang.org/x/sys/unix"
)

func evictPages(fd uintptr) error {
	err := unix.Fadvise(int(fd), 0, 0, unix.FADV_DONTNEED)
	if errors.Is(err, unix.ENOSYS) {
		return nil // the kernel was built without the call
	}
	return err
}
