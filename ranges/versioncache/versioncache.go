// Package versioncache caches the timestamp and size of the newest version of recently written
// keys.
package versioncache

import (
	"hash/maphash"
	"math/bits"
	"sync"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// Cache holds the newest version of keys that have been evicted from a leader's recent-write cache.
// A write must know which version it replaces, and looking that up on disk is the most expensive
// step of a put. All ranges on a node share one Cache. It is safe for concurrent use.
//
// Keys are identified by two seeded hashes, 128 bits in total, so an entry takes 32 bytes
// regardless of key length. Two keys collide with probability 2^-128, and since the seeds are
// random per process, an attacker cannot construct a collision.
//
// An entry is valid only for the epoch in which it was stored. A range invalidates its entries by
// taking a new epoch, and they are eventually overwritten.
type Cache struct {
	seeds      [2]maphash.Seed
	epochs     atomic.Uint32
	maxBuckets int // per stripe; a power of two
	stripes    [stripeCount]stripe
}

// stripe is an independently growing part of the cache, so that memory is allocated only as keys
// are written and each resize is short.
type stripe struct {
	mu      sync.Mutex
	buckets []bucket // empty, or a power of two in length
	_       [32]byte // pads the stripe to a cache line
}

// bucket holds the entries whose first hash maps to the same index. It occupies two cache lines.
type bucket [4]entry

type entry struct {
	hash       [2]uint64
	timestamp  hlc.Timestamp // 0 if the entry is free
	epoch      uint32
	valueBytes uint32
}

const (
	stripeCount = 1024
	bucketBytes = 128
)

// New returns a cache of at most size bytes, or nil if size is too small. A nil Cache is valid and
// always misses.
func New(size int64) *Cache {
	buckets := uint(max(0, size/stripeCount/bucketBytes))
	if buckets == 0 {
		return nil
	}
	return &Cache{
		seeds:      [2]maphash.Seed{maphash.MakeSeed(), maphash.MakeSeed()},
		maxBuckets: 1 << (bits.Len(buckets) - 1),
	}
}

// NewEpoch returns a new epoch. Epochs repeat after four billion calls, by which time the old
// entries have been overwritten.
func (c *Cache) NewEpoch() uint32 {
	if c == nil {
		return 0
	}
	return c.epochs.Add(1)
}

// find returns the hash of a key, and its stripe.
func (c *Cache) find(key string) (hash [2]uint64, s *stripe) {
	hash = [2]uint64{maphash.String(c.seeds[0], key), maphash.String(c.seeds[1], key)}
	return hash, &c.stripes[hash[0]%stripeCount]
}

// bucket returns the bucket for a hash, or nil if the stripe is empty. REQUIRES: s.mu.
func (s *stripe) bucket(hash [2]uint64) *bucket {
	if len(s.buckets) == 0 {
		return nil
	}
	return &s.buckets[hash[0]/stripeCount&uint64(len(s.buckets)-1)]
}

// grow doubles the stripe. Each bucket's entries are divided between two new buckets, so all of
// them fit. REQUIRES: s.mu.
func (s *stripe) grow() {
	old := s.buckets
	s.buckets = make([]bucket, max(1, 2*len(old)))
	for i := range old {
		for j, e := range old[i] {
			if e.timestamp != 0 {
				s.bucket(e.hash)[j] = e
			}
		}
	}
}

// Get returns the newest version of a key, without its write ID.
func (c *Cache) Get(epoch uint32, key string) (mvcc.Newest, bool) {
	if c == nil {
		return mvcc.Newest{}, false
	}
	hash, s := c.find(key)
	s.mu.Lock()
	defer s.mu.Unlock()
	b := s.bucket(hash)
	for i := 0; b != nil && i < len(b); i++ {
		if e := &b[i]; e.hash == hash && e.epoch == epoch && e.timestamp != 0 {
			return mvcc.Newest{
				Found:      true,
				Timestamp:  e.timestamp,
				KeyBytes:   mvcc.KeyBytes(len(key)),
				ValueBytes: int64(e.valueBytes),
			}, true
		}
	}
	return mvcc.Newest{}, false
}

// Put stores the newest version of a key, replacing the key's entry or else the bucket's oldest. A
// tombstone removes the entry instead, because garbage collection may delete the tombstone. So
// does a value with an expiry, for which an entry has no room.
func (c *Cache) Put(epoch uint32, key string, n mvcc.Newest) {
	if c == nil {
		return
	}
	hash, s := c.find(key)
	s.mu.Lock()
	defer s.mu.Unlock()
	e := s.bucket(hash).slot(hash)
	if !n.Found || n.Tombstone || n.Expiry != 0 {
		if e != nil && e.hash == hash {
			*e = entry{}
		}
		return
	}
	for len(s.buckets) < c.maxBuckets && (e == nil || e.timestamp != 0 && e.hash != hash) {
		s.grow()
		e = s.bucket(hash).slot(hash)
	}
	*e = entry{
		hash: hash, timestamp: n.Timestamp, epoch: epoch, valueBytes: uint32(n.ValueBytes),
	}
}

// slot returns the entry for a hash or, failing that, a free entry or the oldest one.
func (b *bucket) slot(hash [2]uint64) *entry {
	if b == nil {
		return nil
	}
	oldest := &b[0]
	for i := range b {
		switch e := &b[i]; {
		case e.hash == hash:
			return e
		case e.timestamp < oldest.timestamp:
			oldest = e
		}
	}
	return oldest
}
