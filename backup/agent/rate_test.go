package agent

import "testing"

// The fake cluster holds a TiB, which takes 48.5 MiB/s to read in six hours.
func TestOnlyTheDefaultRateGrowsWithTheCluster(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		rate, wantMiB int64
		scale         bool
	}{{DefaultRate, 48, true}, {100 << 20, 100, true}, {DefaultRate, 4, false}, {0, 0, true}} {
		a := &agent{records: &fakeCluster{}}
		a.Rate, a.ScaleRate, a.BaseInterval = tc.rate, tc.scale, DefaultBaseInterval
		if got := a.baseRate(t.Context(), false); got>>20 != tc.wantMiB {
			t.Errorf("%+v: the rate is %d", tc, got)
		}
	}
}

func TestOnlyAGivenRateLimitsTheFirstBaseBackup(t *testing.T) {
	t.Parallel()
	for given, want := range map[bool]int64{false: 0, true: DefaultRate} {
		a := &agent{records: &fakeCluster{}}
		a.Rate, a.ScaleRate, a.BaseInterval = DefaultRate, !given, DefaultBaseInterval
		if got := a.baseRate(t.Context(), true); got != want {
			t.Errorf("given %t: the rate is %d, want %d", given, got, want)
		}
	}
}
