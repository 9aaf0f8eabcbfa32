package osclock

import (
	"time"

	"golang.org/x/sys/unix"
)

// unslewed reads a monotonic clock that no time daemon adjusts. Like Go's, it stops during suspend.
func unslewed() (_ time.Duration, ok bool) {
	var ts unix.Timespec
	err := unix.ClockGettime(unix.CLOCK_MONOTONIC_RAW, &ts)
	return time.Duration(ts.Nano()), err == nil
}
