package server

import (
	"math"
	"testing"
)

func TestBlockCacheYieldsOnlyWhileTheHeapIsNearlyFull(t *testing.T) {
	t.Parallel()
	y := cacheYield{cache: 1024}
	for _, step := range []struct {
		name        string
		cycle       uint64
		limit, live int64
		want        int64
	}{
		{"no limit", 1, math.MaxInt64, 9000, 0},
		{"a cache of two thirds", 2, 1500, 1400, 0},
		{"enough room", 3, 3600, 2300, 0},
		{"an excess", 4, 3600, 2500, 100},
		{"the same collection", 4, 3600, 2500, 100},
		{"a quarter remains", 5, 3600, 3500, 768},
		{"it grows back slowly", 6, 3600, 1000, 764},
		{"also on an idle node", 6, 3600, 1000, 760},
	} {
		y.update(step.limit, step.cycle, step.live)
		if y.bytes != step.want {
			t.Fatalf("%s: the cache gives up %d bytes, want %d", step.name, y.bytes, step.want)
		}
	}
}
