package demo

import "syscall"

// inGroup puts a child in a process group, or in a new one if group is 0. Ctrl-C in the terminal
// then reaches only the demo.
func inGroup(group int) *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pgid: group}
}
