package throttle

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestTheRateSettlesWhereRequestsBeginToSuffer(t *testing.T) {
	const mib, hardware = 1 << 20, 2000 << 20
	ms := func(slow bool) time.Duration {
		if slow {
			return 20 * time.Millisecond
		}
		return time.Millisecond
	}
	for name, c := range map[string]struct {
		ceiling   int64
		latency   func(used float64) time.Duration
		low, high float64
	}{
		"no delay":         {0, func(float64) time.Duration { return ms(false) }, 2000, 2000},
		"a knee":           {0, func(u float64) time.Duration { return ms(u > 300*mib) }, 220, 380},
		"an unrelated one": {0, func(float64) time.Duration { return ms(true) }, 2000, 2000},
		"a ceiling":        {10 * mib, func(float64) time.Duration { return ms(false) }, 10, 10},
	} {
		for _, ofSyncs := range []bool{false, true} {
			throttle, total := New(RepairFloor, c.ceiling), Latency{}
			step := func(used float64, mean time.Duration) {
				total = Latency{total.Count + 100, total.Sum + 100*mean}
				if throttle.passed.Store(int64(used)); ofSyncs {
					throttle.Adjust(time.Second, Latency{}, total)
				} else {
					throttle.Adjust(time.Second, total, Latency{})
				}
			}
			step(0, ms(false))
			for i := range 300 {
				used := min(throttle.Rate(), hardware)
				if step(used, c.latency(used)); i > 100 && (used < c.low*mib || used > c.high*mib) {
					t.Fatalf("%s: %.0f MiB/s in step %d", name, used/mib, i)
				}
			}
		}
	}
}

func TestADelayDuringLongWorkLowersTheRate(t *testing.T) {
	t.Parallel()
	throttle, total := New(ReclaimFloor, 0), Latency{}
	observe := func(mean time.Duration) {
		for range 8 {
			total.Count, total.Sum = total.Count+100, total.Sum+100*mean
			throttle.Adjust(busyInterval, total, Latency{})
		}
	}
	observe(time.Millisecond)
	err := throttle.Do(t.Context(), 10*burst, func() error {
		if observe(time.Millisecond); throttle.Rate() != initial {
			t.Errorf("unfinished work raised the rate to %v", throttle.Rate())
		}
		observe(time.Second)
		return nil
	})
	if err != nil || throttle.Rate() != ReclaimFloor {
		t.Errorf("the rate is %v, with error %v", throttle.Rate(), err)
	}
}

func TestAStreamSpeedsUpAndThenYieldsToRequests(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		throttle, total := New(RepairFloor, 0), Latency{}
		// stream returns the bytes per second that it achieves in the end.
		stream := func(latency time.Duration) (rate float64) {
			const bytes = 64 * burst
			for range 8 {
				began := time.Now()
				if err := throttle.Wait(t.Context(), bytes); err != nil {
					t.Fatal(err)
				}
				total = Latency{total.Count + 100, total.Sum + 100*latency}
				throttle.Adjust(time.Since(began), total, Latency{})
				rate = bytes / time.Since(began).Seconds()
			}
			return rate
		}
		if rate := stream(time.Millisecond); rate < 4*initial {
			t.Errorf("beside fast requests: %.0f bytes a second", rate)
		}
		if rate := stream(time.Second); rate > 1.1*RepairFloor {
			t.Errorf("beside slow requests: %.0f bytes a second", rate)
		}
	})
}
