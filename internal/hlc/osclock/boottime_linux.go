package osclock

import (
	"os"
	"strings"
	"time"

	"golang.org/x/sys/unix"
)

// sinceBoot returns the time since boot, including time spent suspended.
func sinceBoot() (time.Duration, error) {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts); err != nil {
		return 0, err
	}
	return time.Duration(ts.Nano()), nil
}

// bootID identifies the boot from which sinceBoot counts, or returns "" if it is unknown.
func bootID() string {
	id, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil {
		return ""
	}
	// A time namespace shifts the time since boot. Kernels without them lack the file.
	offsets, _ := os.ReadFile("/proc/self/timens_offsets")
	return strings.Join(strings.Fields(string(id)+string(offsets)), " ")
}
