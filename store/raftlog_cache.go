package store

import (
	"sync"

	"go.etcd.io/raft/v3/raftpb"
)

// entryCache keeps recent log entries decoded, in one ring per group, under a node-wide byte
// budget. When over budget, it evicts the whole least recently used ring: half a ring is useless,
// because followers read from some index to the end.
//
// Only Append fills rings. A lagging follower that reads old entries from the journal must not
// evict the entries that the other followers are about to need.
//
// One mutex guards everything, because eviction touches rings that belong to other Raft workers. It
// is held only to copy a few pointers, so it is not a bottleneck.
type entryCache struct {
	mu        sync.Mutex
	budget    int64
	bytes     int64
	lru       ring // sentinel of a circular list; lru.next is the most recently used ring
	hits      uint64
	misses    uint64
	evictions uint64
}

// ring caches the contiguous entries [first, first+n) of one log. Only entryCache accesses it.
type ring struct {
	prev, next *ring           // nil if the ring is empty and not in the list
	buf        []*raftpb.Entry // length is a power of two
	head, n    int
	first      uint64
	bytes      int64
}

const (
	entryOverhead = 128 // bytes charged for the entry, its scalars and its slot
	ringMinSlots  = 4
	readSlots     = 64 // initial capacity of a read's result
)

func entryCost(e *raftpb.Entry) int64 { return int64(len(e.GetData())) + entryOverhead }

func (c *entryCache) init(budget int64) {
	c.budget = budget
	c.lru.prev, c.lru.next = &c.lru, &c.lru
}

// add puts appended entries into a ring, replacing a conflicting tail.
func (c *entryCache) add(r *ring, entries []*raftpb.Entry) {
	c.mu.Lock()
	defer c.mu.Unlock()
	at := entries[0].GetIndex()
	if r.n > 0 && (at < r.first || at > r.first+uint64(r.n)) {
		c.empty(r) // a gap makes the older entries useless
	}
	if r.n == 0 {
		r.first = at
	}
	for uint64(r.n) > at-r.first {
		c.charge(r, -entryCost(r.pop()))
	}
	for _, e := range entries {
		r.push(e)
		c.charge(r, entryCost(e))
	}
	c.touch(r)
	c.evict()
}

// ResizeEntryCache changes Options.EntryCacheBytes.
func (s *Store) ResizeEntryCache(size int64) {
	s.cache.mu.Lock()
	defer s.cache.mu.Unlock()
	s.cache.budget = size
	s.cache.evict()
}

func (c *entryCache) evict() {
	for c.bytes > c.budget && c.lru.prev != &c.lru {
		c.empty(c.lru.prev)
		c.evictions++
	}
}

// read returns the longest cached suffix of [lo, hi) and its first index, which is hi if nothing is
// cached. The caller reads the earlier entries from the journal. If the whole interval is cached,
// read applies the limit.
func (c *entryCache) read(
	r *ring, lo, hi uint64, limit *sizeLimit,
) (entries []*raftpb.Entry, from uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	end := r.first + uint64(r.n)
	from = max(lo, r.first)
	if r.n == 0 || end < hi || from >= hi {
		c.misses++
		return nil, hi
	}
	c.touch(r)
	if from > lo {
		c.misses++
	} else {
		c.hits++
	}
	entries = make([]*raftpb.Entry, 0, min(hi-from, readSlots))
	for i := from; i < hi; i++ {
		e := *r.slot(int(i - r.first))
		if from == lo && !limit.admit(e) {
			break
		}
		entries = append(entries, e)
	}
	return entries, from
}

// has reports whether an entry is cached, and counts a miss if it is not.
func (c *entryCache) has(r *ring, index uint64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	found := index >= r.first && index < r.first+uint64(r.n)
	if !found {
		c.misses++
	}
	return found
}

// truncate drops entries at or below index.
func (c *entryCache) truncate(r *ring, index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for r.n > 0 && r.first <= index {
		p := r.slot(0)
		c.charge(r, -entryCost(*p))
		*p = nil
		r.head = (r.head + 1) & (len(r.buf) - 1)
		r.first++
		r.n--
	}
	if r.n == 0 {
		c.empty(r)
	}
}

// drop removes all entries from a ring.
func (c *entryCache) drop(r *ring) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.empty(r)
}

func (c *entryCache) metrics(m *Metrics) {
	c.mu.Lock()
	defer c.mu.Unlock()
	m.EntryCacheBytes, m.EntryCacheHits, m.EntryCacheMisses = c.bytes, c.hits, c.misses
}

// The methods below require mu.

func (c *entryCache) charge(r *ring, bytes int64) {
	r.bytes += bytes
	c.bytes += bytes
}

// empty clears a ring and frees its memory, so that an idle group uses none.
func (c *entryCache) empty(r *ring) {
	c.bytes -= r.bytes
	if r.next != nil {
		r.prev.next, r.next.prev = r.next, r.prev
	}
	*r = ring{}
}

// touch makes a ring the most recently used.
func (c *entryCache) touch(r *ring) {
	if r.next != nil {
		r.prev.next, r.next.prev = r.next, r.prev
	}
	r.prev, r.next = &c.lru, c.lru.next
	r.prev.next, r.next.prev = r, r
}

func (r *ring) slot(i int) **raftpb.Entry { return &r.buf[(r.head+i)&(len(r.buf)-1)] }

func (r *ring) push(e *raftpb.Entry) {
	if r.n == len(r.buf) {
		bigger := make([]*raftpb.Entry, max(ringMinSlots, 2*len(r.buf)))
		for i := range r.n {
			bigger[i] = *r.slot(i)
		}
		r.buf, r.head = bigger, 0
	}
	*r.slot(r.n) = e
	r.n++
}

func (r *ring) pop() *raftpb.Entry {
	p := r.slot(r.n - 1)
	e := *p
	*p = nil
	r.n--
	return e
}
