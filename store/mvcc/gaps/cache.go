package gaps

import (
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// MinKeys is the usual value of Cache.MinKeys. Stepping over that many keys costs about as much
	// as adding a gap.
	MinKeys = 32
	// MaxBytes is the usual value of Cache.MaxBytes, and holds about 40,000 gaps.
	MaxBytes = 8 << 20
	// IdleTime is how long a Set keeps gaps that nobody uses, at least. Each write to a replica
	// with gaps costs a lookup.
	IdleTime = 10 * time.Minute
)

// Cache holds the settings and the memory limit that the Sets of a node share. It is safe for
// concurrent use.
type Cache struct {
	// Keys visits the keys to which a batch adds a version.
	Keys func(batch []byte, visit func(key []byte))
	// MinKeys is how many deleted keys in a row a Reader steps over before it adds a gap.
	MinKeys int
	// MaxBytes limits all gaps. Beyond it, the Sets that got theirs first lose them.
	MaxBytes int64

	bytes   atomic.Int64
	stepped atomic.Uint64

	mu      sync.Mutex // acquired before Set.mu
	sets    []*Set     // those that may have gaps, oldest first
	expired time.Duration
}

// Stepped returns the number of deleted keys that closed Readers have stepped over.
func (c *Cache) Stepped() uint64 { return c.stepped.Load() }

// Bytes returns the memory of all gaps.
func (c *Cache) Bytes() int64 { return c.bytes.Load() }

func (c *Cache) list(s *Set) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sets = append(c.sets, s)
}

// evict drops a Set's gaps, unless it spares those in use. It reports whether it did.
func (c *Cache) evict(s *Set, spareUsed bool) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	if spareUsed && s.used {
		s.used = false
		return false
	}
	s.drop(c)
	s.listed = false
	return true
}

func (c *Cache) trim() {
	if c.Bytes() <= c.MaxBytes {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	for len(c.sets) > 0 && c.Bytes() > c.MaxBytes {
		c.evict(c.sets[0], false)
		c.sets[0], c.sets = nil, c.sets[1:]
	}
}

// Expire drops the gaps of idle Sets. Call it periodically, with a monotonic time.
func (c *Cache) Expire(now time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if now-c.expired >= IdleTime {
		c.expired = now
		c.sets = slices.DeleteFunc(c.sets, func(s *Set) bool { return c.evict(s, true) })
	}
}
