package core

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const (
	// maxCacheBytes limits the range cache. It holds a million ranges if their boundaries have up
	// to 40 bytes on average.
	maxCacheBytes = 320 << 20
	// entryOverhead is the memory of an entry and its slot, besides its keys and replicas.
	entryOverhead = 224
)

// entry is one range in the cache. Its span, generation and replicas are immutable.
type entry struct {
	id, generation uint64
	start, limit   []byte
	replicas       []ids.NodeID

	leader    ids.NodeID // last known leader, or 0
	gate      *gate      // non-nil while requests wait for a leader
	suspect   bool       // a response showed the entry to be stale: look it up before the next use
	dormant   bool       // a hint for watches; see watch_dormant.go
	emptyFrom []byte     // the last scan found no keys from here to the end; nil if unknown
	outage    *outage    // set while the range seems to have no leader; see shedLost
}

// newEntry copies what routing needs, so that the entry keeps no reply alive.
func newEntry(d *metapb.RangeDescriptor) *entry {
	keys, n := slices.Clip(slices.Concat(d.Start, d.End)), len(d.Start)
	e := &entry{
		id: d.RangeId, generation: d.Generation, start: keys[:n:n], limit: keys[n:],
		replicas: make([]ids.NodeID, len(d.Replicas)),
	}
	for i, r := range d.Replicas {
		e.replicas[i] = ids.NodeID(r.NodeId)
	}
	return e
}

func (e *entry) end() []byte { return e.limit }

func (e *entry) size() int {
	return entryOverhead + len(e.start) + len(e.limit) + 8*len(e.replicas)
}

// same reports whether d describes the same range and generation.
func (e *entry) same(d *metapb.RangeDescriptor) bool {
	return e.id == d.RangeId && e.generation == d.Generation &&
		bytes.Equal(e.start, d.Start) && bytes.Equal(e.limit, d.End)
}

// noteScan records whether a scan found keys between from and the end of the range. This is only a
// hint that saves messages: the core never skips a range because of it.
func (e *entry) noteScan(from []byte, some bool) {
	switch {
	case some:
		e.emptyFrom = nil
	case e.emptyFrom == nil || bytes.Compare(from, e.emptyFrom) < 0:
		e.emptyFrom = bytes.Clone(from)
	}
}

// seemsEmpty reports whether the last scan found no keys between from and the end of the range.
func (e *entry) seemsEmpty(from []byte) bool {
	return e.emptyFrom != nil && !e.suspect && bytes.Compare(from, e.emptyFrom) >= 0
}

// holds reports whether a node has a replica of the range.
func (e *entry) holds(n ids.NodeID) bool { return slices.Contains(e.replicas, n) }

// rangeCache maps keys to ranges. Its entries are sorted by start key and do not overlap. It is
// only a hint, since a node rejects a request that was routed by a stale entry.
//
// Merge rule: the generation of the range that holds a key only increases. A descriptor therefore
// evicts all older ones that it overlaps, and is ignored if it overlaps a newer one.
//
// Generation 0 marks a placeholder for keys that the user may not access, which leads to a node
// that denies the request. It evicts any entry, because lookups no longer update the real one.
type rangeCache struct {
	entries *btree.BTreeG[slot] // nil while empty
	bytes   int
	hand    []byte // where the next eviction starts
	// found is the last result of find, or nil. A step looks for the same key several times, and
	// each search of a large tree takes dozens of cache misses.
	found *entry
	// orphans are the gates of evicted or suspect entries. Their subrequests are rerouted at the
	// end of the step.
	orphans []*gate
}

// slot is an entry in the tree, or a key to search for.
type slot struct {
	start []byte
	entry *entry
}

// orphan schedules the subrequests waiting at an entry for rerouting.
func (rc *rangeCache) orphan(e *entry) {
	if e.gate != nil {
		rc.orphans = append(rc.orphans, e.gate)
	}
}

// predecessor returns the last entry that starts at or before key (forward) or
// strictly before key (reverse), or nil.
func (rc *rangeCache) predecessor(key []byte, reverse bool) (e *entry) {
	if rc.entries != nil {
		rc.entries.Descend(slot{start: key}, func(s slot) bool {
			if !reverse || !bytes.Equal(s.start, key) {
				e = s.entry
			}
			return e == nil
		})
	}
	return e
}

// overlapping visits the entries that overlap [start, end) in order, until visit returns false.
func (rc *rangeCache) overlapping(start, end []byte, visit func(*entry) bool) {
	if e := rc.find(start, false); e != nil {
		start = e.start
	}
	if rc.entries != nil {
		rc.entries.Ascend(slot{start: start}, func(s slot) bool {
			return bytes.Compare(s.start, end) < 0 && visit(s.entry)
		})
	}
}

// find returns the entry that holds key or, for reverse, the keys just below
// it; nil if that is not cached.
func (rc *rangeCache) find(key []byte, reverse bool) *entry {
	if e := rc.found; e != nil && e.covers(key, reverse) {
		return e
	}
	e := rc.predecessor(key, reverse)
	if e == nil || !e.covers(key, reverse) {
		return nil
	}
	rc.found = e
	return e
}

// covers reports whether the range holds key or, for reverse, the keys just below it.
func (e *entry) covers(key []byte, reverse bool) bool {
	if reverse {
		return bytes.Compare(e.start, key) < 0 && bytes.Compare(key, e.limit) <= 0
	}
	return bytes.Compare(e.start, key) <= 0 && bytes.Compare(key, e.limit) < 0
}

// isBoundary reports whether a cached range begins or ends at key.
func (rc *rangeCache) isBoundary(key []byte) bool {
	e := rc.predecessor(key, false)
	return e != nil && (bytes.Equal(e.start, key) || bytes.Equal(e.end(), key))
}

// merge adds a descriptor by the merge rule, and reports whether the cache contains it now.
func (rc *rangeCache) merge(d *metapb.RangeDescriptor, leader ids.NodeID) bool {
	if d == nil || bytes.Compare(d.Start, d.End) >= 0 || len(d.Replicas) == 0 {
		return false
	}
	var room [4]*entry
	overlapped, newer := room[:0], false
	rc.overlapping(d.Start, d.End, func(e *entry) bool {
		overlapped = append(overlapped, e)
		newer = e.generation > d.Generation && d.Generation != 0
		return !newer
	})
	if newer {
		return false
	}
	if len(overlapped) == 1 && overlapped[0].same(d) {
		// The range is unchanged. Keep the cached leader, if any, because it is more recent than
		// the one in the reply.
		overlapped[0].leader = cmp.Or(overlapped[0].leader, leader)
		return true
	}
	fresh := newEntry(d)
	for _, old := range overlapped {
		rc.remove(old)
		// After a split, the same node usually leads both halves.
		if fresh.leader == 0 && fresh.holds(old.leader) {
			fresh.leader = old.leader
		}
	}
	fresh.leader = cmp.Or(leader, fresh.leader)
	if rc.entries == nil {
		less := func(a, b slot) bool { return bytes.Compare(a.start, b.start) < 0 }
		rc.entries = btree.NewBTreeGOptions(less, btree.Options{NoLocks: true})
	}
	for rc.bytes += fresh.size(); rc.bytes > maxCacheBytes && rc.entries.Len() > 0; {
		rc.evict()
	}
	rc.entries.Set(slot{fresh.start, fresh})
	return true
}

func (rc *rangeCache) remove(e *entry) {
	rc.orphan(e)
	rc.entries.Delete(slot{start: e.start})
	rc.bytes, rc.found = rc.bytes-e.size(), nil
}

// evict removes the entry under the clock hand.
func (rc *rangeCache) evict() {
	victim, _ := rc.entries.Min()
	rc.entries.Ascend(slot{start: rc.hand}, func(s slot) bool {
		victim = s
		return false
	})
	rc.hand = victim.entry.limit
	rc.remove(victim.entry)
}

// forgetLeader removes a node as the known leader of all ranges.
func (rc *rangeCache) forgetLeader(n ids.NodeID) {
	rc.overlapping(nil, []byte{0xff}, func(e *entry) bool {
		if e.leader == n {
			e.leader = 0
		}
		return true
	})
}
