//go:build !linux

package osclock

import "time"

// unslewed is available only on Linux. macOS does not slew Go's monotonic clock.
func unslewed() (_ time.Duration, ok bool) { return 0, false }
