//go:build unix && !linux

package keyguard

import "syscall"

func disableCoreDumps() error { return syscall.Setrlimit(syscall.RLIMIT_CORE, &syscall.Rlimit{}) }
