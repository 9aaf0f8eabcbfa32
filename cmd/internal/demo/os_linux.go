package demo

import "syscall"

// inGroup puts a child in a process group, or in a new one if group is 0. Ctrl-C in the terminal
// then reaches only the demo.
//
// The kernel kills the child when the thread that started it ends. The Go runtime ends a thread
// only if a goroutine exits while locked to it, which nothing in this binary does.
func inGroup(group int) *syscall.SysProcAttr {
	return &syscall.SysProcAttr{Setpgid: true, Pgid: group, Pdeathsig: syscall.SIGKILL}
}
