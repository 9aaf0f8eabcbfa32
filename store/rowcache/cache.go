package rowcache

import (
	"bytes"
	"fmt"
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"github.com/dgraph-io/ristretto/v2"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

const (
	// rowOverhead is a row's cost in addition to its key and value: the entry, its slots in
	// ristretto's two maps, and its item in ristretto's queue.
	rowOverhead = 320
	// counterCost determines the number of ristretto's 3-byte frequency counters: one per
	// counterCost bytes of cache capacity, or about ten per medium-sized row.
	counterCost = 48
	// MinBytes is the smallest useful cache size.
	MinBytes = 1 << 20
	// Rows larger than 1/maxRowDivisor of the cache size are not cached.
	maxRowDivisor = 256
	// getBuffer is how many accesses ristretto buffers before counting them. Under load it drops
	// some.
	getBuffer = 64
	// A full cache considers only one in 1<<offerBits new rows for admission. An admission decision
	// costs a fifth of an engine read, and is nearly always wasted when the working set far exceeds
	// the cache. A hot row will be offered again soon.
	offerBits = 3
	// hashMultiplier is a multiplicative hash constant: it spreads consecutive integers over all 64
	// bits, with no short repeating pattern.
	hashMultiplier = 0x9e3779b97f4a7c15
)

// Stamp identifies the state in which a row was read. Two stamps are equal only if the row cannot
// have changed in between. Readers never use the zero value.
type Stamp struct {
	Term       ids.Term       // term in which the reader's replica was leader
	Generation ids.Generation // range descriptor's generation
	Word       uint64         // write counter of the key's stripe
}

// Row is the newest version of a key. Value must not be modified.
type Row struct {
	Version hlc.Timestamp
	Value   []byte
	Expiry  int64 // the reader must check it
}

// entry is a cached row.
type entry struct {
	id    ids.RangeID
	key   []byte
	stamp Stamp
	row   Row
}

// cost returns the bytes that the entry counts against the cache size.
func (e *entry) cost() int64 { return int64(len(e.key) + cap(e.row.Value) + rowOverhead) }

// Stats holds counters since New.
type Stats struct {
	Hits   uint64
	Misses uint64 // row absent, stale or newer than the read timestamp
	Stale  uint64 // misses because the stamp differed
	Ahead  uint64 // misses because the version is above the read timestamp
	Bytes  int64  // total cost of the cached rows

	Bypassed uint64 // gets that did not use the cache because its hit rate was low
}

// Cache is a cache of rows, bounded in bytes. When it is full, it evicts the rows that are
// requested least often.
type Cache struct {
	rows        *ristretto.Cache[uint64, *entry]
	maxRowBytes int
	tableBytes  int64 // what ristretto has allocated for its counters

	hits, misses, stale, ahead atomic.Uint64

	full   atomic.Bool   // only Resize resets it, since rows otherwise leave by eviction
	offers atomic.Uint64 // rows offered since the cache became full

	bypass bypass

	// closing serializes Set with Close and Clear: the library panics if they overlap.
	closing sync.RWMutex
	closed  bool
}

// New returns a cache that uses at most size bytes, or MinBytes if that is larger, including
// ristretto's own tables.
func New(size int64) (*Cache, error) {
	size = max(size, MinBytes)
	counters := size / counterCost
	c := &Cache{maxRowBytes: int(size / maxRowDivisor), tableBytes: 3 * counters}
	rows, err := ristretto.NewCache(&ristretto.Config[uint64, *entry]{
		NumCounters:        counters,
		MaxCost:            size - c.tableBytes,
		BufferItems:        getBuffer,
		IgnoreInternalCost: true, // rowOverhead includes it
		OnEvict:            func(*ristretto.Item[*entry]) { c.full.Store(true) },
		KeyToHash:          func(hash uint64) (uint64, uint64) { return hash, 0 },
	})
	if err != nil {
		return nil, fmt.Errorf("create row cache of %d bytes: %w", size, err)
	}
	c.rows = rows
	return c, nil
}

// Resize changes the size, apart from that of ristretto's tables. A cache that shrinks is emptied,
// because the library evicts only to admit a row.
func (c *Cache) Resize(size int64) {
	if c == nil {
		return
	}
	c.closing.Lock()
	defer c.closing.Unlock()
	cost, old := max(size-c.tableBytes, MinBytes/2), c.rows.MaxCost()
	if c.closed || cost == old {
		return
	}
	if c.rows.UpdateMaxCost(cost); cost < old {
		c.rows.Clear()
	}
	c.full.Store(false)
}

// Hash returns the cache hash of a key in a range. Every bit depends on both arguments, so other
// hash tables may use it too.
func Hash(id ids.RangeID, key []byte) uint64 {
	h := xxhash.Sum64(key) ^ uint64(id)*hashMultiplier
	return h ^ h>>32
}

// Get returns the row of a key if its stamp equals now and its version is at or below ts.
// hash is Hash(id, key).
func (c *Cache) Get(
	hash uint64, id ids.RangeID, key []byte, now Stamp, ts hlc.Timestamp,
) (Row, bool) {
	if c == nil {
		return Row{}, false
	}
	return c.validate(c.find(hash, id, key), now, ts)
}

// find returns a key's entry, valid or not, or nil if the cache has none.
func (c *Cache) find(hash uint64, id ids.RangeID, key []byte) *entry {
	e, ok := c.rows.Get(hash)
	if !ok || e == nil || e.id != id || !bytes.Equal(e.key, key) {
		return nil
	}
	return e
}

// validate returns the row of an entry, which may be nil, if the row can serve the read. It counts
// the hit or miss.
func (c *Cache) validate(e *entry, now Stamp, ts hlc.Timestamp) (Row, bool) {
	switch {
	case e == nil:
	case e.stamp != now && !canary.On(canary.StaleRow):
		c.stale.Add(1)
	case e.row.Version > ts:
		c.ahead.Add(1)
	default:
		c.hits.Add(1)
		return e.row, true
	}
	c.misses.Add(1)
	return Row{}, false
}

// Put offers a row to the cache, which may reject it. The key is copied, but the value is not. hash
// is Hash(id, key).
func (c *Cache) Put(hash uint64, id ids.RangeID, key []byte, s Stamp, r Row) {
	if c != nil {
		c.offer(hash, id, key, s, r, c.full.Load())
	}
}

// offer offers a row to ristretto. If sample is true, it offers only a sample of new rows.
func (c *Cache) offer(hash uint64, id ids.RangeID, key []byte, s Stamp, r Row, sample bool) {
	if len(key)+len(r.Value)+rowOverhead > c.maxRowBytes {
		return
	}
	// Use GetTTL to test for presence, because it does not count as an access. A row that is
	// already cached is always replaced.
	_, there := c.rows.GetTTL(hash)
	if !there && sample && !oneIn(offerBits, c.offers.Add(1)) {
		return
	}
	e := &entry{id: id, key: bytes.Clone(key), stamp: s, row: r}
	c.closing.RLock()
	defer c.closing.RUnlock()
	if c.closed {
		return
	}
	if there {
		// Ristretto evicts only when it adds a key, never when it updates one. Delete and re-add a
		// row that has grown, so that other rows are evicted to make room for it.
		if old, ok := c.rows.Get(hash); ok && old.cost() < e.cost() {
			c.rows.Del(hash)
		}
	}
	c.rows.Set(hash, e, e.cost())
}

// Wait blocks until all offered rows are admitted or rejected, for callers that need deterministic
// hits.
func (c *Cache) Wait() {
	if c == nil {
		return
	}
	c.closing.RLock()
	defer c.closing.RUnlock()
	if !c.closed {
		c.rows.Wait()
	}
}

// Stats returns the counters.
func (c *Cache) Stats() Stats {
	if c == nil {
		return Stats{}
	}
	return Stats{
		Hits:   c.hits.Load(),
		Misses: c.misses.Load(),
		Stale:  c.stale.Load(),
		Ahead:  c.ahead.Load(),
		Bytes:  c.bytes(),

		Bypassed: c.bypass.bypassed.Load(),
	}
}

func (c *Cache) bytes() int64 { return c.rows.MaxCost() - c.rows.RemainingCost() }

// Close stops ristretto's goroutine. Afterwards Get always misses and Put is a no-op.
func (c *Cache) Close() {
	if c == nil {
		return
	}
	c.closing.Lock()
	defer c.closing.Unlock()
	if !c.closed {
		c.closed = true
		c.rows.Close()
	}
}
