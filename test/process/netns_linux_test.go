package process

import (
	"os"

	"golang.org/x/sys/unix"
)

// enterNamespace moves the calling thread into a network namespace.
func enterNamespace(f *os.File) error { return unix.Setns(int(f.Fd()), unix.CLONE_NEWNET) }
