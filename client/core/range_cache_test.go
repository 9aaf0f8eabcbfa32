package core

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/test/testseed"
)

// slowCache is a reference implementation of the merge rule, using a linear scan.
type slowCache []*metapb.RangeDescriptor

func overlap(a, b *metapb.RangeDescriptor) bool {
	return bytes.Compare(a.Start, b.End) < 0 && bytes.Compare(b.Start, a.End) < 0
}

func (s *slowCache) merge(d *metapb.RangeDescriptor) {
	for _, o := range *s {
		if overlap(o, d) && o.Generation > d.Generation && d.Generation != 0 {
			return
		}
	}
	*s = slices.DeleteFunc(*s, func(o *metapb.RangeDescriptor) bool { return overlap(o, d) })
	*s = append(*s, d)
}

func (s slowCache) find(key []byte, reverse bool) *metapb.RangeDescriptor {
	for _, o := range s {
		after, before := bytes.Compare(o.Start, key), bytes.Compare(key, o.End)
		if !reverse && after <= 0 && before < 0 || reverse && after < 0 && before <= 0 {
			return o
		}
	}
	return nil
}

func descriptor(id, generation uint64, start, end string, nodes ...uint64) *metapb.RangeDescriptor {
	d := &metapb.RangeDescriptor{
		RangeId: id, Generation: generation, Start: []byte(start), End: []byte(end),
	}
	for _, n := range nodes {
		d.Replicas = append(d.Replicas, &metapb.Replica{NodeId: n, ReplicaId: n})
	}
	return d
}

func TestRangeCacheMatchesReference(t *testing.T) {
	t.Parallel()
	seed := testseed.One(t)
	t.Logf("seed %d", seed)
	rng := rand.New(rand.NewPCG(seed, 1))
	key := func(n int) string { return fmt.Sprintf("%02d", n) }
	for round := range 40 {
		var fast rangeCache
		var slow slowCache
		for step := range 60 {
			lo := rng.IntN(40)
			d := descriptor(rng.Uint64N(9)+1, rng.Uint64N(6)+1, key(lo), key(lo+1+rng.IntN(12)), 1)
			fast.merge(d, ids.NodeID(rng.Uint64N(2)))
			slow.merge(d)
			for n := range 54 {
				for _, reverse := range []bool{false, true} {
					want := slow.find([]byte(key(n)), reverse)
					got := fast.find([]byte(key(n)), reverse)
					if (got == nil) != (want == nil) || got != nil && !got.same(want) {
						t.Fatalf("round %d step %d: find(%d, %t) = %v, want %v",
							round, step, n, reverse, got, want)
					}
				}
			}
			if fast.entries.Len() != len(slow) || fast.bytes != len(slow)*newEntry(d).size() {
				t.Fatalf("%d entries of %d bytes, want %d", fast.entries.Len(), fast.bytes, len(slow))
			}
		}
	}
}

func TestHalvesOfASplitInheritTheLeader(t *testing.T) {
	t.Parallel()
	var rc rangeCache
	rc.merge(descriptor(2, 1, "a", "z", 1, 2, 3), 2)
	rc.merge(descriptor(2, 2, "a", "m", 1, 2, 3), 0)
	rc.merge(descriptor(7, 2, "m", "z", 1, 2, 3), 0)
	for _, key := range []string{"b", "p"} {
		e := rc.find([]byte(key), false)
		want := ids.NodeID(2)
		if key == "p" {
			want = 0 // the left half has already evicted the parent
		}
		if e == nil || e.leader != want {
			t.Errorf("leader of %q: %+v, want %v", key, e, want)
		}
	}
	if rc.merge(descriptor(2, 1, "a", "z", 1, 2, 3), 2) {
		t.Error("a stale descriptor replaced the halves of its split")
	}
}

func TestFullRangeCacheKeepsTheNewEntry(t *testing.T) {
	t.Parallel()
	rc := rangeCache{bytes: maxCacheBytes - 100_000} // as if other entries took the rest
	key := func(n int) string { return fmt.Sprintf("%07d", n) }
	for n := range 2000 {
		rc.merge(descriptor(uint64(n+1), 1, key(n), key(n+1), 1), 1)
		if rc.find([]byte(key(n)), false) == nil || rc.bytes > maxCacheBytes {
			t.Fatalf("after range %d was added, it is missing, or the cache has %d bytes", n, rc.bytes)
		}
	}
	if n := rc.entries.Len(); n < 300 || n > 500 {
		t.Errorf("%d entries are cached", n)
	}
}

// BenchmarkRangeCache fills a cache as random keys would, with one lookup of lookupRanges ranges per
// miss. It fails if any range is missing afterwards, or if the cache takes more than it accounts for.
func BenchmarkRangeCache(b *testing.B) {
	key := func(n int) string { return fmt.Sprintf("tenant/%012d/%020d", n/1000, n) }
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	for _, ranges := range []int{10_000, 1_000_000} {
		b.Run(fmt.Sprint(ranges), func(b *testing.B) {
			all := make([]*metapb.RangeDescriptor, ranges)
			for n := range all {
				all[n] = descriptor(uint64(n+1), 1, key(n), key(n+1), 1, 2, 3)
			}
			replies := slices.Collect(slices.Chunk(all, lookupRanges))
			rand.Shuffle(len(replies), func(i, j int) { replies[i], replies[j] = replies[j], replies[i] })
			var rc rangeCache
			before := heap()
			for b.Loop() {
				rc = rangeCache{}
				for _, reply := range replies {
					for _, d := range reply {
						rc.merge(d, 1)
					}
				}
			}
			used := heap() - before
			b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N*ranges), "ns/insertion")
			b.ReportMetric(float64(used)/float64(ranges), "bytes/range")
			if slices.ContainsFunc(all, func(d *metapb.RangeDescriptor) bool {
				return rc.find(d.Start, false) == nil
			}) || used > rc.bytes {
				b.Errorf("%d ranges are cached, in %d bytes instead of %d", rc.entries.Len(), used, rc.bytes)
			}
		})
	}
}

// After a revocation, lookups return only placeholders, and the cached replicas may all be gone.
func TestAPlaceholderEvictsTheRangesThatItOverlaps(t *testing.T) {
	t.Parallel()
	var rc rangeCache
	rc.merge(descriptor(2, 5, "a", "m", 1), 1)
	rc.merge(descriptor(3, 9, "m", "z", 2), 2)
	rc.merge(descriptor(2, 0, "m", "n", 1), 1)
	if e := rc.find([]byte("m"), false); !e.holds(1) || rc.find([]byte("a"), false).generation != 5 {
		t.Errorf("the forbidden key leads to %+v", e)
	}
	if !rc.merge(descriptor(3, 9, "m", "z", 3), 3) {
		t.Error("the placeholder outlasts a new grant")
	}
}
