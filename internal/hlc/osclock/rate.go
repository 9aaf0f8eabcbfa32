package osclock

import "time"

// Together, these limit the error of a measured rate to 0.2%.
const (
	maxSampleDelay = time.Millisecond
	minRateSpan    = 500 * time.Millisecond
)

// RateMeter measures how fast a time daemon slews the monotonic clock. Linux slews it together with
// the wall clock, so Clock.Deviation shows nothing. It is not safe for concurrent use.
type RateMeter struct {
	clock     *Clock
	sampled   bool
	mono, raw time.Duration // the last sample
}

// NewRateMeter returns a meter for c.
func NewRateMeter(c *Clock) *RateMeter { return &RateMeter{clock: c} }

// Slew returns the relative error of the clock's rate since the last measurement, such as -0.01 if
// it ran 1% slow. It returns 0 if it cannot measure now.
func (m *RateMeter) Slew() (slew float64) {
	if m.clock.raw == nil {
		return 0
	}
	mono := m.clock.mono()
	raw, ok := m.clock.raw()
	if !ok || m.clock.mono()-mono > maxSampleDelay || raw-m.raw < minRateSpan {
		return 0
	}
	if m.sampled {
		slew = float64(mono-m.mono)/float64(raw-m.raw) - 1
	}
	m.sampled, m.mono, m.raw = true, mono, raw
	return slew
}
