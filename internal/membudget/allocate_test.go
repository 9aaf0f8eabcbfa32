package membudget

import (
	"math"
	"testing"
)

func TestOnlyALargeMessageOnASmallFullHeapWaitsForACollection(t *testing.T) {
	t.Parallel()
	const mib = 1 << 20
	for name, c := range map[string]struct {
		message, limit, heap uint64
		want                 bool
	}{
		"a full heap":     {8 * mib, 448 * mib, 380 * mib, true},
		"enough room":     {8 * mib, 448 * mib, 300 * mib, false},
		"a small message": {mib, 448 * mib, 447 * mib, false},
		"a large node":    {32 * mib, 7168 * mib, 7100 * mib, false},
		"no limit":        {32 * mib, math.MaxInt64, 380 * mib, false},
	} {
		if got := needsCollection(c.message, c.limit, c.heap); got != c.want {
			t.Errorf("%s: got %v", name, got)
		}
	}
}
