package lockcmd

import (
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

func executable() (string, error) { return os.Executable() }

// adoptOrphans does nothing, because macOS always gives orphans to launchd.
func adoptOrphans() (*syscall.SysProcAttr, error) { return nil, nil }

// parents returns the parent of each process on the machine.
func parents() map[int]int {
	all := map[int]int{}
	processes, _ := unix.SysctlKinfoProcSlice("kern.proc.all")
	for i := range processes {
		all[int(processes[i].Proc.P_pid)] = int(processes[i].Eproc.Ppid)
	}
	return all
}
