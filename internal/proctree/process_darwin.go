package proctree

import (
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// Executable returns the path of this binary.
func Executable() (string, error) { return os.Executable() }

// AdoptOrphans does nothing, because macOS always gives orphans to launchd.
func AdoptOrphans() (*syscall.SysProcAttr, error) { return nil, nil }

// Parents returns the parent of each process on the machine.
func Parents() map[int]int {
	all := map[int]int{}
	processes, _ := unix.SysctlKinfoProcSlice("kern.proc.all")
	for i := range processes {
		all[int(processes[i].Proc.P_pid)] = int(processes[i].Eproc.Ppid)
	}
	return all
}
