package osclock

import (
	"math"
	"testing"
	"time"
)

func TestRateMeterTellsSlewingFromDelays(t *testing.T) {
	var mono, raw, delay time.Duration
	c := NewDriven(func() (_, _ time.Duration) { return mono, mono })
	c.raw = func() (time.Duration, bool) {
		mono, raw = mono+delay, raw+delay
		return raw + time.Hour, true
	}
	m := NewRateMeter(c)
	for i, step := range []struct {
		slew  float64
		delay time.Duration
	}{{}, {slew: 1.0 / 12}, {slew: -1.0 / 12}, {delay: time.Second}, {}} {
		raw, delay = raw+time.Second, step.delay
		mono += time.Duration((1 + step.slew) * float64(time.Second))
		if got := m.Slew(); math.Abs(got-step.slew) > 1e-6 {
			t.Errorf("step %d: got %v, want %v", i, got, step.slew)
		}
	}
}
