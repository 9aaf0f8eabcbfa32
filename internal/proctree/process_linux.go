package proctree

import (
	"bytes"
	"fmt"
	"os"
	"strconv"
	"syscall"

	"golang.org/x/sys/unix"
)

// Executable returns a path of this binary that works even after an upgrade has replaced it.
func Executable() (string, error) { return "/proc/self/exe", nil }

// AdoptOrphans makes this process the parent of its orphaned descendants, and returns the
// attributes of a child that must not outlive it.
func AdoptOrphans() (*syscall.SysProcAttr, error) {
	attr := &syscall.SysProcAttr{Pdeathsig: unix.SIGKILL}
	return attr, unix.Prctl(unix.PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
}

// Parents returns the parent of each process on the machine.
func Parents() map[int]int {
	all := map[int]int{}
	entries, _ := os.ReadDir("/proc")
	for _, e := range entries {
		pid, err := strconv.Atoi(e.Name())
		if err != nil {
			continue
		}
		// The format is "pid (name) state parent ...", and the name may contain anything.
		stat, _ := os.ReadFile("/proc/" + e.Name() + "/stat") // empty if the process has exited
		var state string
		var parent int
		afterName := string(stat[bytes.LastIndexByte(stat, ')')+1:])
		if _, err := fmt.Sscan(afterName, &state, &parent); err == nil {
			all[pid] = parent
		}
	}
	return all
}
