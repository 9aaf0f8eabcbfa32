package osclock

import (
	"runtime"
	"time"
)

// StartCPU begins a measurement of the calling goroutine's CPU time, and returns the first reading.
// The same goroutine must then call StopCPU. Measurements may nest.
//
// The operating system accounts for CPU time per thread. The goroutine is therefore locked to its
// thread, which runs nothing else while the goroutine waits. Each reading is a system call, and a
// locked goroutine is slower to reschedule, so measure only a sample of frequent work.
func (c *Clock) StartCPU() time.Duration {
	runtime.LockOSThread()
	return threadCPU()
}

// StopCPU returns the CPU time that the calling goroutine has used since StartCPU returned began.
func (c *Clock) StopCPU(began time.Duration) time.Duration {
	defer runtime.UnlockOSThread()
	return threadCPU() - began
}
