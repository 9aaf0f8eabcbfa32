//go:build !(linux || darwin || freebsd)

package osclock

import "time"

// threadCPU returns 0, because this platform has no known CPU clock for threads.
func threadCPU() time.Duration { return 0 }
