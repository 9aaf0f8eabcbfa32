// Package osclock implements hlc.Clock with the operating system's clocks.
//
// # Monotonic time includes suspend
//
// A suspended leaseholder must not assume that no time has passed. On Linux, Go's monotonic clock
// stops during suspend, so Monotonic also reads CLOCK_BOOTTIME and returns the larger elapsed time.
// That takes a system call, so it is done only if the machine may have slept (suspend.go). macOS
// has a similar clock. Other systems fall back to Go's, which is not guaranteed to count suspend.
//
// # Wall time is extrapolated
//
// A wall clock that jumps forward by minutes would drag the cluster's timestamps with it. One that
// jumps back would make all peers look too far ahead and isolate the node. Wall therefore returns
// the wall clock at startup plus the monotonic time since. How it treats a deviation of the real
// wall clock depends on the size:
//
//   - Up to MaxSlew, Wall slews toward it at 1/SlewRate, which bounds the error of measured
//     intervals.
//   - Beyond MaxSlew, Wall ignores it and Step reports it. Package clocksync decides when to call
//     Adopt.
//
// Until Adopt is called, timestamps keep their original rate and offset. The only effect is that
// they differ from the time of day.
//
// # Deviation cannot be reset
//
// Deviation compares the elapsed real wall time with the elapsed monotonic time. A hypervisor can
// freeze a machine with all its monotonic clocks, and the wall clock correction afterwards is then
// the only evidence. Leases therefore check whether Deviation has changed since a promise was
// requested. The distance from Wall would not work: Adopt or suspend compensation would restore its
// value from before the freeze, and so revive a lease that peers may have ended long ago.
//
// All methods are safe for concurrent use, and none blocks.
package osclock

import (
	"errors"
	"sync"
	"sync/atomic"
	"time"
)

// Slewing parameters.
const (
	// MaxSlew is the largest deviation that Wall corrects without consulting peers. It is large
	// enough for the routine corrections of a time daemon such as NTP.
	MaxSlew = time.Second
	// SlewRate is the reciprocal of the slew speed: 1 ms per second, twice the kernel's maximum.
	SlewRate = 1000

	adjustInterval = 10 * time.Millisecond // minimum monotonic time between adjustments
	adjustSpan     = time.Second           // cap on the elapsed time that one adjustment slews for
	resolution     = time.Millisecond      // the resolution of Wall
)

// Clock implements hlc.Clock.
type Clock struct {
	read func() reading // immutable
	// immutable; reads only the monotonic clock, which is cheaper
	mono func() time.Duration
	boot func() (time.Duration, error) // immutable; time since boot, including suspend
	raw  func() (time.Duration, bool)  // immutable; see unslewed; may be nil

	startWall time.Duration // immutable; unsmoothed
	startMono time.Duration // immutable
	startBoot time.Duration // immutable
	hasBoot   bool          // immutable
	bootID    string        // immutable
	slept     slept

	// offset converts a monotonic reading to wall time. It includes suspend, slewing and adopted
	// steps.
	offset atomic.Int64
	// deviation is the real wall clock's distance from Wall at the last adjustment, in nanoseconds.
	deviation atomic.Int64
	jumped    atomic.Int64 // see Jumped

	mu struct {
		sync.Mutex
		adjusted  time.Duration // monotonic reading at the last adjustment
		suspended time.Duration // part of offset that is due to suspend
	}
}

// reading is a simultaneous sample of the wall clock and Go's monotonic clock.
type reading struct {
	wall time.Duration // since the Unix epoch
	mono time.Duration // since an arbitrary start
}

// New returns a clock that starts at the system's current wall time.
func New() *Clock { return NewShifted(wallFault()) }

// NewShifted returns a clock whose real wall clock is the system's plus shift(), for tests of wrong
// or jumping clocks. shift is called on the reader's goroutine at every reading, and may be nil.
func NewShifted(shift func() time.Duration) *Clock {
	//lint:allow clock this package is the one place that turns the system's clocks into hlc.Clock
	start := time.Now()
	read := func() reading {
		now := time.Now() //lint:allow clock as above
		return reading{wall: time.Duration(now.UnixNano()), mono: now.Sub(start)}
	}
	if shift != nil {
		real := read
		read = func() reading {
			r := real()
			r.wall += shift()
			return r
		}
	}
	c := newClock(read, sinceBoot)
	c.bootID, c.raw = bootID(), unslewed
	c.mono = func() time.Duration { return time.Since(start) } //lint:allow clock as above
	return c
}

// NewDriven returns a clock that takes wall and monotonic time only from read, for tests that must
// control the passage of time.
func NewDriven(read func() (wall, monotonic time.Duration)) *Clock {
	return newClock(func() reading {
		wall, mono := read()
		return reading{wall: wall, mono: mono}
	}, func() (time.Duration, error) { return 0, errDriven })
}

// NewDrivenOnBoot is like NewDriven, on a machine whose monotonic time counts from a known boot.
func NewDrivenOnBoot(bootID string, read func() (wall, monotonic time.Duration)) *Clock {
	c := NewDriven(read)
	c.bootID, c.startBoot, c.hasBoot = bootID, c.startMono, true
	c.boot = func() (time.Duration, error) { return c.read().mono, nil }
	return c
}

// errDriven indicates that a clock created by NewDriven has no boot time.
var errDriven = errors.New("boot time is not available for a test-controlled clock")

func newClock(read func() reading, boot func() (time.Duration, error)) *Clock {
	c := &Clock{read: read, boot: boot, mono: func() time.Duration { return read().mono }}
	now := read()
	c.startWall, c.startMono, c.mu.adjusted = now.wall, now.mono, now.mono
	c.offset.Store(int64(now.wall - now.mono))
	c.slept.checked.Store(int64(now.mono - bootCheckInterval)) // force the first check
	if b, err := boot(); err == nil {
		c.startBoot, c.hasBoot = b, true
	}
	return c
}

// Monotonic returns the time since the clock was created, including suspend.
func (c *Clock) Monotonic() time.Duration { return c.elapsed() }

// Boot identifies the machine's current boot, and returns the time since then. Two processes that
// get the same ID can compare their uptimes. The ID is empty if it is unknown.
func (c *Clock) Boot() (id string, uptime time.Duration) {
	if !c.hasBoot {
		return "", 0
	}
	return c.bootID, c.startBoot + c.elapsed()
}

// Wall returns the smoothed wall clock in milliseconds since the Unix epoch.
func (c *Clock) Wall() int64 {
	now := c.read()
	wall := now.mono + time.Duration(c.offset.Load())
	// Also adjust while a step is pending, to detect when the wall clock is set back to its
	// previous offset.
	if deviation := now.wall - wall; deviation.Abs() >= resolution || c.Step() != 0 {
		c.adjust(now)
		wall = now.mono + time.Duration(c.offset.Load())
	}
	return wall.Milliseconds()
}

// Real returns the unsmoothed wall clock in milliseconds since the Unix epoch. Use it only for
// comparison with Wall and with peers' clocks.
func (c *Clock) Real() int64 { return c.read().wall.Milliseconds() }

// Deviation returns the real wall time minus the monotonic time elapsed since the start. Only
// changes are meaningful: they show that the wall clock was set, or that the machine slept or was
// frozen. Slewing and Adopt do not affect it. It takes under 100 ns and no system call.
func (c *Clock) Deviation() time.Duration {
	now := c.read()
	return now.wall - c.startWall - (now.mono - c.startMono)
}

// adjust accounts for suspend and slews, at most once per adjustInterval. Concurrent callers skip
// it and use the current offset.
func (c *Clock) adjust(now reading) {
	if !c.mu.TryLock() {
		return
	}
	defer c.mu.Unlock()
	passed := now.mono - c.mu.adjusted
	if passed < adjustInterval {
		return
	}
	c.mu.adjusted = now.mono

	if grown := c.suspended() - c.mu.suspended; grown >= resolution {
		c.mu.suspended += grown
		c.offset.Add(int64(grown))
	}

	deviation := now.wall - now.mono - time.Duration(c.offset.Load())
	if (deviation - time.Duration(c.deviation.Load())).Abs() > MaxSlew {
		c.jumped.Store((now.wall - deviation).Milliseconds())
	}
	c.deviation.Store(int64(deviation))
	if deviation.Abs() > MaxSlew {
		return
	}
	limit := min(passed, adjustSpan) / SlewRate
	c.offset.Add(int64(min(max(deviation, -limit), limit)))
}

// suspended returns how long the machine has slept since the start. It reads the monotonic clock
// last, so a delay between the readings can only cause an underestimate, which the next call
// corrects.
func (c *Clock) suspended() time.Duration {
	if !c.hasBoot {
		return 0
	}
	boot, err := c.boot()
	if err != nil {
		return 0
	}
	return max(0, boot-c.startBoot-(c.read().mono-c.startMono))
}

// Step returns the real wall clock's distance from Wall if it exceeds MaxSlew, and 0 otherwise, as
// of the last call to Wall.
func (c *Clock) Step() time.Duration {
	if d := time.Duration(c.deviation.Load()); d.Abs() > MaxSlew {
		return d
	}
	return 0
}

// Jumped returns what Wall read when the real wall clock last jumped by more than MaxSlew, or 0.
func (c *Clock) Jumped() int64 { return c.jumped.Load() }

// Adopt shifts the clock by step immediately. A hybrid clock built on this one never goes back; it
// counts logically until the wall clock catches up.
func (c *Clock) Adopt(step time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.offset.Add(int64(step))
	c.deviation.Add(-int64(step))
}
