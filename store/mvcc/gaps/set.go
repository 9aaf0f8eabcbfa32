package gaps

import (
	"bytes"
	"slices"
	"sync"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// gap is a span without live keys. Its slices are never modified.
type gap struct {
	start, end []byte
	ts         hlc.Timestamp
	keys       int // an estimate, which affects only speed
}

// bytes estimates the memory of a gap in a tree.
func (g gap) bytes() int64 { return int64(128 + len(g.start) + len(g.end)) }

// tree holds disjoint gaps, ordered by their ends.
type tree = btree.BTreeG[gap]

// firstAbove returns the first gap that ends above key.
func firstAbove(t *tree, key []byte) (found gap, ok bool) {
	t.Ascend(gap{end: key}, func(g gap) bool {
		found, ok = g, !bytes.Equal(g.end, key)
		return !ok
	})
	return found, ok
}

// lastBelow returns the last gap that starts below key.
func lastBelow(t *tree, key []byte) (found gap, ok bool) {
	if found, ok = firstAbove(t, key); ok && bytes.Compare(found.start, key) < 0 {
		return found, true
	}
	ok = false
	t.Descend(gap{end: key}, func(g gap) bool {
		found, ok = g, true
		return false
	})
	return found, ok
}

// commit is a link in the chain of batches that open Readers retain. Only they refer to its
// beginning, so the chain is freed as they close.
type commit struct {
	batches [][]byte
	next    *commit // nil in the last link, which has no batches yet
}

// Set holds the gaps of one replica. The zero value is empty. It is safe for concurrent use, and
// all calls must pass the same Cache.
type Set struct {
	mu      sync.Mutex
	gaps    *tree    // nil if there are none
	shared  *tree    // an immutable copy of gaps for Readers, or nil
	bytes   int64    // of gaps
	staged  [][]byte // batches that the engine may not have committed yet
	last    *commit  // nil if no Reader is open
	readers int32
	resets  uint32
	listed  bool // in Cache.sets
	used    bool // a Reader has skipped or added a gap since the last expiry
}

// Stage removes the keys of a batch from the gaps. Call it before the engine commits the batch,
// which must never be modified afterwards.
func (s *Set) Stage(c *Cache, batch []byte) {
	s.mu.Lock()
	s.staged = append(s.staged, batch)
	divides := s.gaps != nil && !canary.On(canary.GapOutlivesWrite)
	if divides {
		c.Keys(batch, func(key []byte) { s.removeKey(c, key) })
	}
	s.mu.Unlock()
	if divides {
		c.trim()
	}
}

// keptSlots is the capacity up to which Set.staged is reused.
const keptSlots = 4

// Committed records that the engine has committed all staged batches.
func (s *Set) Committed() {
	s.mu.Lock()
	defer s.mu.Unlock()
	switch {
	case s.last != nil && len(s.staged) > 0:
		next := &commit{}
		s.last.batches, s.last.next = s.staged, next
		s.last, s.staged = next, nil
	case cap(s.staged) > keptSlots:
		s.staged = nil
	default:
		clear(s.staged)
		s.staged = s.staged[:0]
	}
}

// Reset drops all gaps, including those that open Readers have found.
func (s *Set) Reset(c *Cache) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.resets++
	s.drop(c)
}

// The methods below require s.mu.

func (s *Set) drop(c *Cache) {
	c.bytes.Add(-s.bytes)
	s.gaps, s.shared, s.bytes = nil, nil, 0
}

// writtenSince visits the keys of all batches from a link of the chain on.
func (s *Set) writtenSince(c *Cache, first *commit, visit func(key []byte)) {
	for link := first; link != nil; link = link.next {
		for _, batch := range link.batches {
			c.Keys(batch, visit)
		}
	}
	for _, batch := range s.staged {
		c.Keys(batch, visit)
	}
}

// add adds a gap, which replaces the parts of others that it overlaps.
func (s *Set) add(c *Cache, g gap) {
	if s.gaps == nil {
		s.gaps = btree.NewBTreeGOptions(func(a, b gap) bool {
			return bytes.Compare(a.end, b.end) < 0
		}, btree.Options{NoLocks: true, Degree: 8})
	}
	s.removeSpan(c, g.start, g.end)
	s.insert(c, g)
}

func (s *Set) insert(c *Cache, g gap) {
	s.gaps.Set(g)
	s.changed(c, g.bytes())
}

func (s *Set) changed(c *Cache, bytes int64) {
	s.shared = nil
	s.bytes += bytes
	c.bytes.Add(bytes)
}

func (s *Set) removeKey(c *Cache, key []byte) {
	if g, ok := firstAbove(s.gaps, key); ok && bytes.Compare(g.start, key) <= 0 {
		end := slices.Concat(key, []byte{0}) // a copy, so that no gap retains a batch
		s.removeSpan(c, end[:len(key)], end)
	}
}

// removeSpan takes [start, end) out of the gaps, and keeps their parts on either side.
func (s *Set) removeSpan(c *Cache, start, end []byte) {
	for {
		g, ok := firstAbove(s.gaps, start)
		if !ok || bytes.Compare(g.start, end) >= 0 {
			return
		}
		s.gaps.Delete(g)
		s.changed(c, -g.bytes())
		keys := (g.keys + 1) / 2
		if bytes.Compare(g.start, start) < 0 {
			s.insert(c, gap{g.start, start, g.ts, keys})
		}
		if bytes.Compare(end, g.end) < 0 {
			s.insert(c, gap{end, g.end, g.ts, keys})
		}
	}
}
