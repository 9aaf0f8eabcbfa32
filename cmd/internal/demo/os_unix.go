//go:build linux || darwin

package demo

import (
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

const (
	supported = true

	pauseSignal  = syscall.SIGSTOP
	resumeSignal = syscall.SIGCONT
)

// tryLock takes an exclusive lock, which lasts until f is closed or this process dies.
func tryLock(f *os.File) error { return unix.Flock(int(f.Fd()), unix.LOCK_EX|unix.LOCK_NB) }

func isOwn(info os.FileInfo) bool {
	s, ok := info.Sys().(*syscall.Stat_t)
	return ok && int(s.Uid) == os.Geteuid()
}

func freeBytes(dir string) (int64, error) {
	var s unix.Statfs_t
	err := unix.Statfs(dir, &s)
	return int64(s.Bavail) * int64(s.Bsize), err
}

// IsBrokenPipe reports whether f is a pipe that has lost its reader.
func IsBrokenPipe(f *os.File) bool {
	// macOS reports errors only for the events that are requested.
	fds := []unix.PollFd{{Fd: int32(f.Fd()), Events: unix.POLLOUT}}
	info, err := f.Stat()
	if err != nil || info.Mode()&os.ModeNamedPipe == 0 {
		return false
	}
	_, err = unix.Poll(fds, 0)
	return err == nil && fds[0].Revents&(unix.POLLERR|unix.POLLHUP) != 0
}
