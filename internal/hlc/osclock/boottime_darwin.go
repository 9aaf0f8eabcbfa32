package osclock

import (
	"time"

	"golang.org/x/sys/unix"
)

// sinceBoot returns the time since boot, including sleep. On macOS, CLOCK_MONOTONIC_RAW is
// mach_continuous_time, which differs only by the time asleep from mach_absolute_time, Go's
// monotonic clock.
func sinceBoot() (time.Duration, error) {
	var ts unix.Timespec
	err := unix.ClockGettime(unix.CLOCK_MONOTONIC_RAW, &ts)
	return time.Duration(ts.Nano()), err
}

// bootID identifies the boot from which sinceBoot counts, or returns "" if it is unknown.
func bootID() string {
	id, _ := unix.Sysctl("kern.bootsessionuuid")
	return id
}
