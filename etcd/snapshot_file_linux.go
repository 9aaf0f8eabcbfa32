package etcd

import (
	"fmt"
	"os"

	"golang.org/x/sys/unix"
)

// createMemoryFile returns a file that is on no disk, and a path at which it can be opened again.
func createMemoryFile() (*os.File, string, error) {
	fd, err := unix.MemfdCreate("etcd-snapshot", unix.MFD_CLOEXEC)
	if err != nil {
		return nil, "", fmt.Errorf("memfd_create failed (%w)", err)
	}
	path := fmt.Sprint("/proc/self/fd/", fd)
	return os.NewFile(uintptr(fd), path), path, nil
}

// allocatedBytes is less than the size, because bbolt extends its file in large, sparse steps.
func allocatedBytes(f *os.File) (int, error) {
	const blockBytes = 512 // see stat(2)
	var stat unix.Stat_t
	err := unix.Fstat(int(f.Fd()), &stat)
	return int(stat.Blocks) * blockBytes, err
}
