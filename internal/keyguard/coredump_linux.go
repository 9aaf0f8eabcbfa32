package keyguard

import (
	"errors"

	"golang.org/x/sys/unix"
)

// disableCoreDumps needs both settings. The kernel ignores the limit if core_pattern is a pipe or a
// socket, and exec resets the dumpable attribute, so only the limit reaches a key command.
//
// The files in /proc/PID of a process that is not dumpable belong to root. The process can still
// read those that everyone may read, and its own fd directory, but not io, environ or auxv. Other
// processes of its user can no longer trace it or read its memory.
func disableCoreDumps() error {
	return errors.Join(unix.Setrlimit(unix.RLIMIT_CORE, &unix.Rlimit{}),
		unix.Prctl(unix.PR_SET_DUMPABLE, 0, 0, 0, 0))
}
