//go:build linux || darwin

package lockcmd

import (
	"fmt"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// childrenExcept lists the children of this process.
func childrenExcept(unrelated []int) (pids []int) {
	for pid, parent := range parents() {
		if parent == os.Getpid() && !slices.Contains(unrelated, pid) {
			pids = append(pids, pid)
		}
	}
	return pids
}

// killOrphans kills the processes that this one has adopted from a dead supervisor. None can escape
// by forking: a child is listed until it is reaped, and by then its own children have been adopted.
func killOrphans(unrelated []int) (err error) {
	for pids := childrenExcept(unrelated); len(pids) > 0; pids = childrenExcept(unrelated) {
		for _, pid := range pids {
			if failed := unix.Kill(pid, unix.SIGKILL); failed != nil {
				err = fmt.Errorf("cannot stop process %d (%w): end it yourself", pid, failed)
				unrelated = append(unrelated, pid)
				continue
			}
			_, _ = unix.Wait4(pid, nil, 0, nil) // after an interruption, it is listed again
		}
	}
	return err
}
