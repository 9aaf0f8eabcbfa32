//go:build linux || darwin

package proctree

import (
	"fmt"
	"os"
	"slices"

	"golang.org/x/sys/unix"
)

// ChildrenExcept lists the children of this process.
func ChildrenExcept(unrelated []int) (pids []int) {
	for pid, parent := range Parents() {
		if parent == os.Getpid() && !slices.Contains(unrelated, pid) {
			pids = append(pids, pid)
		}
	}
	return pids
}

// KillOrphans kills the processes that this one has adopted. None can escape by forking: a child is
// listed until it is reaped, and by then its own children have been adopted.
func KillOrphans(unrelated []int) (err error) {
	for pids := ChildrenExcept(unrelated); len(pids) > 0; pids = ChildrenExcept(unrelated) {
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
