package process

import (
	"errors"
	"os"

	"golang.org/x/sys/unix"
)

// enterNamespace moves the calling thread into a network namespace.
func enterNamespace(f *os.File) error { return unix.Setns(int(f.Fd()), unix.CLONE_NEWNET) }

// openTAP creates a TAP device, which lasts until the file is closed.
func openTAP(name string) (*os.File, error) {
	request, err := unix.NewIfreq(name)
	if err != nil {
		return nil, err
	}
	request.SetUint16(unix.IFF_TAP | unix.IFF_NO_PI)
	fd, err := unix.Open("/dev/net/tun", unix.O_RDWR|unix.O_NONBLOCK|unix.O_CLOEXEC, 0)
	if err != nil {
		return nil, err
	}
	// Go's poller can use the file only once it has a device.
	if err := unix.IoctlIfreq(fd, unix.TUNSETIFF, request); err != nil {
		return nil, errors.Join(err, unix.Close(fd))
	}
	return os.NewFile(uintptr(fd), name), nil
}

func mountTmpfs(dir, size string) error { return unix.Mount("tmpfs", dir, "tmpfs", 0, "size="+size) }

// detachMount unmounts a file system even if its files are still open.
func detachMount(dir string) error { return unix.Unmount(dir, unix.MNT_DETACH) }
