package activity

import (
	"slices"
	"sync"
	"time"
)

// Contention is counted exactly, unlike accesses. Only a request that has waited or conflicted pays
// for that, and a sample would miss the few long waits of a key that commits slowly.

const (
	maxContendedKeys = 512
	// retryCost is the wait that ranks like one conflict.
	retryCost = 50 * time.Millisecond
)

type contendedKeys struct {
	mu   sync.Mutex
	keys keyTable[delays]
}

// delays holds how a key has delayed commits.
type delays struct {
	waited    float32 // seconds, added up over all requests
	conflicts float32
}

func (d delays) total() float32 { return d.conflicts + d.waited/float32(retryCost.Seconds()) }

func (delays) maxKeys() int { return maxContendedKeys }

func (d delays) plus(o delays, share float32) delays {
	return delays{d.waited + share*o.waited, d.conflicts + share*o.conflicts}
}

// Waited notes that a write or a reservation has waited for a native key.
func (r *Recorder) Waited(key []byte, wait time.Duration) {
	r.contended.add(key, delays{waited: float32(wait.Seconds())}, r.Now())
}

// Conflicted notes that a commit must be retried because of a native key.
func (r *Recorder) Conflicted(key []byte) { r.contended.add(key, delays{conflicts: 1}, r.Now()) }

func (c *contendedKeys) add(key []byte, d delays, now time.Duration) {
	hash := hashKey("", key)
	c.mu.Lock()
	defer c.mu.Unlock()
	sum := c.keys.current("", key, hash, now)
	*sum = sum.plus(d, 1)
}

func (c *contendedKeys) tick(now time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.keys.forgetCold(now)
}

// list returns the keys, most contended first.
func (c *contendedKeys) list(now time.Duration) []countedKey[delays] {
	c.mu.Lock()
	all := c.keys.counted(now)
	c.mu.Unlock()
	return hottestFirst(slices.DeleteFunc(all, func(k countedKey[delays]) bool {
		return k.counts.total() < minCount
	}))
}
