package osclock

import (
	"sync/atomic"
	"time"
)

// Reading CLOCK_BOOTTIME takes a system call, and costs thirty times as much as reading the other
// clocks. Its offset from Go's monotonic clock changes only when the machine sleeps. The offset
// between the wall clock and the monotonic clock then grows by the same amount; otherwise it
// changes only when the wall clock is stepped, or slewed on macOS. Boot time is therefore read only
// when that offset changes, or after bootCheckInterval.
//
// Between two reads Monotonic may lag by sleepSlack, which is small compared with the lease rules'
// drift margin (12.5 ms, docs/internals/leases.md). A longer sleep is missed only if the wall clock
// is set back by the same amount before either clock is read, and then for at most
// bootCheckInterval.
const (
	sleepSlack        = 100 * time.Microsecond
	bootCheckInterval = 5 * time.Millisecond
)

// slept caches the result of the last boot time check. Its fields are accessed without a lock: any
// mix of old and new values is either safe or triggers another check.
type slept struct {
	total    atomic.Int64 // since the start; never decreases or overestimates
	distance atomic.Int64 // wall minus monotonic clock, sampled before the check
	checked  atomic.Int64 // monotonic time of the check
}

// elapsed returns the time since the start, including sleep. It never decreases.
func (c *Clock) elapsed() time.Duration {
	// Read the monotonic clock first, so that a delay between the readings looks like sleep and
	// triggers a check. In the opposite order a delay could hide sleep.
	mono := c.mono()
	if !c.hasBoot {
		return mono - c.startMono
	}
	s, distance := &c.slept, c.read().wall-mono
	changed := (distance - time.Duration(s.distance.Load())).Abs() > sleepSlack
	if !changed && mono-time.Duration(s.checked.Load()) < bootCheckInterval {
		return mono - c.startMono + time.Duration(s.total.Load())
	}
	return c.checkBoot(mono, distance)
}

func (c *Clock) checkBoot(mono, distance time.Duration) time.Duration {
	before := c.mono()
	boot, err := c.boot()
	after := c.mono()
	if err != nil {
		return mono - c.startMono + time.Duration(c.slept.total.Load())
	}
	boot -= c.startBoot
	// Subtracting the later monotonic reading may underestimate the sleep time. Subsequent calls
	// add it to even later readings, so their results cannot be lower than this one.
	c.slept.raise(int64(boot - (after - c.startMono)))
	if after-before <= sleepSlack { // otherwise the underestimate may exceed sleepSlack
		c.slept.distance.Store(int64(distance))
		c.slept.checked.Store(int64(mono))
	}
	return max(mono-c.startMono+time.Duration(c.slept.total.Load()), boot)
}

func (s *slept) raise(total int64) {
	for old := s.total.Load(); old < total; old = s.total.Load() {
		if s.total.CompareAndSwap(old, total) {
			return
		}
	}
}
