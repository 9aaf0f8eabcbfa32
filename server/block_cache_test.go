package server

import (
	"fmt"
	"math"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/flotilla-kv/flotilla/test/wait"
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

func TestRowCacheYieldsFromWhenTheBlockCacheIsExhaustedUntilItHasGrownBack(t *testing.T) {
	t.Parallel()
	y := cacheYield{cache: 1024}
	expect := func(when string, want int64) {
		t.Helper()
		if got := y.apply(MemorySizes{RowCacheBytes: 400}).RowCacheBytes; got != want {
			t.Fatalf("%s, the row cache has %d bytes, want %d", when, got, want)
		}
	}
	y.update(3600, 1, 2500)
	expect("while the block cache can yield", 400)
	for y.update(3600, 2, 3500); y.bytes > 0; y.update(3600, 3, 1000) {
		expect("until the block cache has grown back", 100)
	}
	expect("afterwards", 400)
}

func TestARunningNodeResizesItsBudgetAndCaches(t *testing.T) {
	t.Parallel()
	large := MemorySizes{CacheBytes: 64 << 20, EntryCacheBytes: 64 << 20, ClientBytes: 256 << 20}
	small := MemorySizes{CacheBytes: 1 << 20, EntryCacheBytes: 1 << 10, ClientBytes: 8 << 20}
	var sizes atomic.Pointer[MemorySizes]
	sizes.Store(&large)
	r, c := apiNode(t, func(cfg *Config) { cfg.Resized = func() MemorySizes { return *sizes.Load() } })
	for _, want := range []MemorySizes{large, small, large} {
		sizes.Store(&want)
		wait.For(t, fmt.Sprintf("the sizes %+v", want), func() bool {
			c.write(putOf("k", strings.Repeat("v", 10<<10)))
			cached := r.n.store.Metrics().EntryCacheBytes
			return r.n.memory.Stats().Limit == int(want.ClientBytes) &&
				(cached > small.EntryCacheBytes) == (want == large)
		})
	}
}
