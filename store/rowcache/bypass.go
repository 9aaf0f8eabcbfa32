package rowcache

import (
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

const (
	// minHitRate is the hit rate of a full cache below which lookups and insertions cost more than
	// the hits save. They break even at 10% to 30%, depending on the cost of an engine read.
	minHitRate = 0.15
	// windowLookups is the number of lookups over which the hit rate is measured.
	windowLookups = 2048
	// While the hit rate is low, one in 1<<sampleBits gets still uses the cache.
	sampleBits = 4
)

// bypass decides whether gets use the cache; see "Bypass" in the package comment.
type bypass struct {
	on atomic.Bool
	// window counts the current window's lookups in its upper half, and in its lower half those
	// that found their key.
	window atomic.Uint64
	// needed is the number of lookups in the current window that must find their key.
	needed atomic.Uint32

	gets     atomic.Uint64 // gets that arrived while on was set
	bypassed atomic.Uint64 // those of them that were not sampled
}

// Bypass reports whether a get should go straight to the engine. Otherwise the get calls Lookup,
// and Fill after a miss.
func (c *Cache) Bypass() bool {
	if c == nil {
		return true
	}
	b := &c.bypass
	if !b.on.Load() || oneIn(sampleBits, b.gets.Add(1)) {
		return false
	}
	b.bypassed.Add(1)
	return true
}

// Lookup is like Get, and also measures the hit rate for Bypass.
func (c *Cache) Lookup(
	hash uint64, id ids.RangeID, key []byte, now Stamp, ts hlc.Timestamp,
) (Row, bool) {
	if c == nil {
		return Row{}, false
	}
	e := c.find(hash, id, key)
	c.measure(e != nil)
	return c.validate(e, now, ts)
}

// Fill is like Put, for a get that did not bypass the cache.
func (c *Cache) Fill(hash uint64, id ids.RangeID, key []byte, s Stamp, r Row) {
	if c != nil {
		// Sampling the offers of gets that are already a sample would keep new hot rows out.
		c.offer(hash, id, key, s, r, c.full.Load() && !c.bypass.on.Load())
	}
}

// measure counts a lookup, and updates the decision at the end of a window.
func (c *Cache) measure(found bool) {
	b, add := &c.bypass, uint64(1<<32)
	if found {
		add++
	}
	counts := b.window.Add(add)
	if counts>>32 != windowLookups {
		return
	}
	b.on.Store(uint32(counts) < b.needed.Load())
	filled := float64(c.bytes()) / float64(c.rows.MaxCost())
	b.needed.Store(uint32(windowLookups * minHitRate * filled))
	b.window.Store(0) // drops the lookups that were counted meanwhile
}

// oneIn reports whether the nth event belongs to a sample of one in 1<<bits.
func oneIn(bits int, n uint64) bool { return n*hashMultiplier>>(64-bits) == 0 }
