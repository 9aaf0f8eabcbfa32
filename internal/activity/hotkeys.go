package activity

import (
	"cmp"
	"maps"
	"math/bits"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// Hot keys are found in a random sample of the accesses. One access in 2^n is sampled, and counts
// 2^n times. n follows the load, so that a node takes about samplesPerTick samples in each
// interval: a quiet node counts every access, and the cost on a busy one is constant. When the
// table is full, its colder half is evicted.
//
// Every key's rate is its count in the last hotWindow, divided by that whole window, so the rates
// of different keys and nodes can be added up.

const (
	// samplesPerTick is enough to list a key with 1% of a node's requests.
	samplesPerTick = 256
	maxHotKeys     = 4096
	hotWindow      = 10 * time.Second
	hotIntervals   = int(hotWindow / tickEvery)
	// minCount is the count below which a key is forgotten.
	minCount = 0.5
	// minSignal is the least ratio of a key's count to its standard error for the key to be listed.
	// Otherwise the keys that happen to be sampled under an even load would look hot.
	minSignal = 3
)

type hotKeys struct {
	mask atomic.Uint32 // 2^n - 1

	mu       sync.Mutex
	byHash   map[uint64]*hotKey
	samples  int    // since mask last changed
	accesses uint64 // estimated, since the last tick
}

type hotKey struct {
	key
	// intervals holds the counts of each tickEvery, newest first. The window usually covers only a
	// part of the first and of the last.
	intervals [hotIntervals + 1]accessCounts
	newest    time.Duration // the start of intervals[0]
}

type accessCounts struct {
	reads, writes float32
	variance      float32 // of reads + writes, caused by sampling
}

func (c accessCounts) total() float32 { return c.reads + c.writes }

// countedKey is a key with its counts in the window.
type countedKey struct {
	key
	accessCounts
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
	k := h.byHash[hash]
	if k == nil {
		h.makeRoom(now)
		k = &hotKey{key: newKey(keyspace, whole, hash)}
		h.byHash[hash] = k
	}
	k.advance(now)
	c, weight := &k.intervals[0], float32(n)
	c.variance += weight * (weight - 1)
	if write {
		c.writes += weight
	} else {
		c.reads += weight
	}
}

func (h *hotKeys) makeRoom(now time.Duration) {
	if h.byHash == nil {
		h.byHash = map[uint64]*hotKey{}
	}
	if len(h.byHash) < maxHotKeys {
		return
	}
	for _, k := range hottestFirst(h.counted(now))[maxHotKeys/2:] {
		delete(h.byHash, k.hash)
	}
}

// counted returns all keys. The caller holds mu.
func (h *hotKeys) counted(now time.Duration) []countedKey {
	all := make([]countedKey, 0, len(h.byHash))
	for _, k := range h.byHash {
		all = append(all, countedKey{k.key, k.window(now)})
	}
	return all
}

func hottestFirst(keys []countedKey) []countedKey {
	slices.SortFunc(keys, func(a, b countedKey) int {
		return cmp.Or(cmp.Compare(b.total(), a.total()), cmp.Compare(a.hash, b.hash))
	})
	return keys
}

// advance makes the newest interval the one that contains now.
func (k *hotKey) advance(now time.Duration) {
	if passed := (now - k.newest) / tickEvery; passed > 0 {
		n := min(passed, time.Duration(len(k.intervals)))
		copy(k.intervals[n:], k.intervals[:])
		clear(k.intervals[:n])
		k.newest += passed * tickEvery
	}
}

// window returns the counts of the last hotWindow. The oldest interval counts in proportion to its
// part of the window.
func (k *hotKey) window(now time.Duration) (sum accessCounts) {
	k.advance(now)
	for i, c := range k.intervals {
		share := float32(1)
		if i == hotIntervals {
			share -= float32(max(now-k.newest, 0)) / float32(tickEvery)
		}
		sum.reads += share * c.reads
		sum.writes += share * c.writes
		sum.variance += share * share * c.variance
	}
	return sum
}

// tick adapts the sampling to the last interval's load, and forgets cold keys.
func (h *hotKeys) tick(now time.Duration) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.mask.Store(1<<min(bits.Len64(h.accesses/samplesPerTick), 31) - 1)
	h.samples, h.accesses = 0, 0
	maps.DeleteFunc(h.byHash, func(_ uint64, k *hotKey) bool {
		return k.window(now).total() < minCount
	})
	if len(h.byHash) == 0 {
		h.byHash = nil
	}
}

// significant returns the keys whose counts are no accident of sampling, hottest first.
func (h *hotKeys) significant(now time.Duration) []countedKey {
	h.mu.Lock()
	all := h.counted(now)
	h.mu.Unlock()
	return hottestFirst(slices.DeleteFunc(all, func(k countedKey) bool {
		return k.total() < minCount || k.total()*k.total() < minSignal*minSignal*k.variance
	}))
}
