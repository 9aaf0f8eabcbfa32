package rowcache

import (
	"math/rand/v2"
	"strconv"
	"testing"
	"testing/synctest"
)

// fittingRows is about the number of rows that serve can keep in a cache of MinBytes.
const fittingRows = 3000

// serve runs gets as package ranges does, and returns the fractions that hit and that bypassed the
// cache.
func (c *Cache) serve(gets int, word uint64, draw func() uint64) (hit, bypassed float64) {
	before := c.Stats()
	for i := range gets {
		if i%getBuffer == 0 {
			// Ristretto drops accesses while their goroutine lags, and c.Wait does not wait for it.
			synctest.Wait()
		}
		if c.Bypass() {
			continue
		}
		key := strconv.AppendUint(nil, draw(), 10)
		hash := Hash(testRange, key)
		if _, ok := c.Lookup(hash, testRange, key, Stamp{Word: word}, now); !ok {
			c.Fill(hash, testRange, key, Stamp{Word: word}, Row{Version: 1})
		}
	}
	after := c.Stats()
	return float64(after.Hits-before.Hits) / float64(gets),
		float64(after.Bypassed-before.Bypassed) / float64(gets)
}

func uniform(from, count uint64) func() uint64 {
	random := rand.New(rand.NewPCG(1, 2))
	return func() uint64 { return from + random.Uint64N(count) }
}

func TestUselessCacheIsBypassedUntilTheLoadChanges(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCache(t, MinBytes)
		if _, bypassed := c.serve(100_000, 1, uniform(0, 30*fittingRows)); bypassed < 0.85 {
			t.Errorf("%.2f of the gets bypassed a cache that holds a thirtieth of the rows", bypassed)
		}
		small := uniform(1<<40, fittingRows/10)
		c.serve(100_000, 1, small)
		if hit, bypassed := c.serve(10_000, 1, small); hit < 0.9 || bypassed > 0 {
			t.Errorf("with a small working set, %.2f of the gets hit and %.2f bypassed", hit, bypassed)
		}
	})
}

func TestUselessCacheIsBypassedBeforeItIsFull(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newCache(t, 16*MinBytes)
		_, bypassed := c.serve(40_000, 1, uniform(0, 30*16*fittingRows))
		if bypassed < 0.7 || c.full.Load() {
			t.Errorf("%.2f of the gets bypassed the cache; it holds %d bytes", bypassed, c.bytes())
		}
	})
}

func TestUsefulCacheIsNeverBypassed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const scale = 16
		for name, draw := range map[string]func() uint64{
			"fits":   uniform(0, scale*fittingRows*3/4),
			"skewed": rand.NewZipf(rand.New(rand.NewPCG(1, 2)), 1.01, 1, 1e8).Uint64,
		} {
			c := newCache(t, scale*MinBytes)
			// The cache starts empty, and then all its rows become stale.
			for word := range uint64(2) {
				if _, bypassed := c.serve(60_000, word, draw); bypassed > 0 {
					t.Errorf("%s: %.2f of the gets bypassed the cache", name, bypassed)
				}
			}
		}
	})
}
