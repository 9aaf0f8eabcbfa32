package process

import (
	"os"

	"golang.org/x/sys/unix"
)

// enterNamespace moves the calling thread into a network namespace.
func enterNamespace(f *os.File) error { return unix.Setns(int(f.Fd()), unix.CLONE_NEWNET) }

func mountTmpfs(dir, size string) error { return unix.Mount("tmpfs", dir, "tmpfs", 0, "size="+size) }

// detachMount unmounts a file system even if its files are still open.
func detachMount(dir string) error { return unix.Unmount(dir, unix.MNT_DETACH) }
