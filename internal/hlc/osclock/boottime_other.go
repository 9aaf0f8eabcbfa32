//go:build !linux && !darwin

package osclock

import (
	"errors"
	"time"
)

// errNoBoottime indicates that the system has no clock known to count suspended time, so only Go's
// monotonic clock is used.
var errNoBoottime = errors.New("no boot-time clock on this system")

// sinceBoot always fails on this platform. A suspended node's leases are then protected only by its
// peers' clocks and the incarnation in its messages.
func sinceBoot() (time.Duration, error) { return 0, errNoBoottime }

func bootID() string { return "" }
