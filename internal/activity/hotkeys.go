package activity

import (
	"math/bits"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Hot keys are found in a random sample of the accesses. One access in 2^n is sampled, and counts
// 2^n times. n follows the load, so that a node takes about samplesPerTick samples in each
// interval: a quiet node counts every access, and the cost on a busy one is constant.
//
// Every key's rate is its count in the last hotWindow, divided by that whole window, so the rates
// of different keys and nodes can be added up.

const (
	// samplesPerTick is enough to list a key with 1% of a node's requests.
	samplesPerTick = 256
	// maxHotKeys exceeds the samples of a window at a steady load.
	maxHotKeys = 3584
	// minSignal is the least ratio of a key's count to its standard error for the key to be listed.
	// Otherwise the keys that happen to be sampled under an even load would look hot.
	minSignal = 3
)

type hotKeys struct {
	mask atomic.Uint32 // 2^n - 1

	mu       sync.Mutex
	keys     keyTable[accessCounts]
	samples  int    // since mask last changed
	accesses uint64 // estimated, since the last tick
}

type accessCounts struct {
	reads, writes float32
	variance      float32 // of reads + writes, caused by sampling
}

func (c accessCounts) total() float32 { return c.reads + c.writes }

func (accessCounts) maxKeys() int { return maxHotKeys }

func (c accessCounts) plus(o accessCounts, share float32) accessCounts {
	return accessCounts{
		c.reads + share*o.reads, c.writes + share*o.writes, c.variance + share*share*o.variance,
	}
}

// Access notes a read or write of a user's key. keyspace is empty for a native key.
func (r *Recorder) Access(keyspace string, key []byte, write bool) {
	if weight := r.Draw(rand.Uint64()); weight > 0 {
		r.Sample(keyspace, key, write, weight)
	}
}

// Draw is the first half of Access, for the hot path: it needs neither the key, which is rarely in
// the CPU's cache, nor a random number. seed must differ between accesses, as clock readings do. It
// returns the weight to pass to Sample, or 0 if the access is not sampled.
func (r *Recorder) Draw(seed uint64) (weight uint64) {
	const golden = 0x9e3779b97f4a7c15
	seed *= golden
	seed = (seed ^ seed>>32) * golden // a single round would map a regular load to a regular sample
	if mask := uint64(r.hot.mask.Load()); seed>>32&mask == 0 {
		return mask + 1
	}
	return 0
}

// Sample is the second half of Access.
func (r *Recorder) Sample(keyspace string, key []byte, write bool, weight uint64) {
	r.hot.sample(keyspace, key, write, weight, r.Now())
}

func (h *hotKeys) sample(keyspace string, whole []byte, write bool, n uint64, now time.Duration) {
	hash := hashKey(keyspace, whole)
	h.mu.Lock()
	defer h.mu.Unlock()
	h.accesses += n
	if h.samples++; h.samples > 2*samplesPerTick { // a burst must not wait for the next tick
		h.samples = samplesPerTick
		h.mask.Store(h.mask.Load()<<1 | 1)
	}
	c, weight := h.keys.current(keyspace, whole, hash, now), float32(n)
	c.variance += weight * (weight - 1)
	if write {
		c.writes += weight
	} else {
		c.reads += weight
	}
}

// tick adapts the sampling to the last interval's load, and forgets cold keys.
func (h *hotKeys) tick(now time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.mask.Store(1<<min(bits.Len64(h.accesses/samplesPerTick), 31) - 1)
	h.samples, h.accesses = 0, 0
	h.keys.forgetCold(now)
}

// significant returns the keys whose counts are no accident of sampling, hottest first.
func (h *hotKeys) significant(now time.Duration) []countedKey[accessCounts] {
	h.mu.Lock()
	all := h.keys.counted(now)
	h.mu.Unlock()
	return hottestFirst(slices.DeleteFunc(all, func(k countedKey[accessCounts]) bool {
		n := k.counts.total()
		return n < minCount || n*n < minSignal*minSignal*k.counts.variance
	}))
}
