package placement

import (
	"bytes"
	"time"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// rangeState is the driver's view of one range. There may be millions, so fields that are usually
// empty belong in anomalies.
type rangeState struct {
	desc   *metapb.RangeDescriptor // immutable; shared with replies
	leader ids.NodeID              // 0 if unknown; see cluster_dormant.go for a dormant range
	term   ids.Term                // Raft term of the report that set leader and the fields below

	stats packedStats
	load  load // measured by the leader
	*anomalies

	rule      *resolvedRule // non-nil while the range is in the directory
	home      []*node       // its voters after its operator; immutable; see trackPeers
	countedIn *peerGraph
	counted   int         // units
	set       *replicaSet // holds its health; see cluster.review

	since         time.Duration // see member
	changedAt     time.Duration // when this driver first saw its descriptor
	mergeAt       time.Duration // when it is due in the merge queue, or never
	cooldownUntil time.Duration // no new operator starts before this time
	avoid         ids.NodeID    // target of the last failed operator, or 0
	lateLeader    ids.NodeID    // its target if it failed in a leadership transfer, or 0
	failures      uint32        // consecutive failed operators

	ruleEpoch uint32 // value of sweep.epoch when rule and straddles were set
	straddles bool   // spans the boundary of a rule or a quota
	sleep
}

// anomalies holds the parts of a leader's report that are empty for most ranges. Those ranges all
// share cluster.noAnomalies, so a report replaces the value instead of modifying it.
type anomalies struct {
	caughtUp []uint64 // replica IDs of learners that have caught up
	silent   []uint64 // replica IDs not responding to the leader; see unresponsive
	silentAt time.Duration
	halted   []haltedReplica
	behind   []*metapb.ReplicaLag
	// hotBecause is the leader's reason for not splitting a hot range.
	hotBecause string
	// reclaimable is set if the range is a removed keyspace that may be merged.
	reclaimable bool
}

func (r *rangeState) id() ids.RangeID { return ids.RangeID(r.desc.GetRangeId()) }
func (r *rangeState) generation() ids.Generation {
	return ids.Generation(r.desc.GetGeneration())
}

func (c *cluster) info(r *rangeState) *adminpb.RangeInfo {
	info := &adminpb.RangeInfo{Stats: r.stats.unpack()}
	c.describe(r, info)
	return info
}

// describe sets all fields of info except for the statistics, which take an allocation.
func (c *cluster) describe(r *rangeState, info *adminpb.RangeInfo) {
	info.Descriptor_, info.LeaderNode, info.Term = r.desc, uint64(r.leader), uint64(r.term)
	if info.Dormant = r.dormant; r.dormant {
		info.LeaderNode = uint64(c.wakerOf(r))
	}
	info.CpuMicrosPerSecond = uint64(max(0, r.load.cpu))
	info.WritesPerSecond, info.ReadsPerSecond = float64(r.load.writes), float64(r.load.reads)
}

// directory caches range descriptors, ordered by start key. Spans never overlap but may leave gaps.
//
// The generation of the range that covers a key never decreases: a descriptor is ignored unless it
// is newer than everything it overlaps. When a descriptor evicts a wider one, the remainder becomes
// a gap that an even older descriptor could fill. To prevent that, the gap records a minimum
// generation (a floor) above that of the evicted descriptor. This is safe because the evicted
// descriptor is obsolete as a whole, so any range that now covers its keys has a higher generation.
type directory struct {
	byID     map[ids.RangeID]*rangeState
	byStart  btree.Map[string, *rangeState]
	floors   btree.Map[string, floor] // by start key; disjoint from each other and from ranges
	adjacent int                      // number of neighboring pairs with no gap between them

	replicas map[replicaKey]*metapb.Replica // see intern
}

// floor is the minimum generation that a descriptor needs to fill a gap.
type floor struct {
	end        string
	generation ids.Generation
}

func newDirectory() *directory {
	return &directory{
		byID:     make(map[ids.RangeID]*rangeState),
		replicas: make(map[replicaKey]*metapb.Replica),
	}
}

func wellFormed(d *metapb.RangeDescriptor) bool {
	return d.GetRangeId() != 0 && bytes.Compare(d.GetStart(), d.GetEnd()) < 0
}

// admit reports whether d is newer than every other range it overlaps, and returns the ranges that
// it would evict.
func (dir *directory) admit(d *metapb.RangeDescriptor) (victims []*rangeState, ok bool) {
	generation := ids.Generation(d.GetGeneration())
	ok = true
	dir.overlapped(d.GetStart(), d.GetEnd(), func(o *rangeState) bool {
		if o.id() == ids.RangeID(d.GetRangeId()) {
			return true
		}
		victims = append(victims, o)
		ok = o.generation() < generation
		return ok
	})
	if !ok {
		return nil, false
	}
	start, end := string(d.GetStart()), string(d.GetEnd())
	dir.floorsOver(start, end, func(_ string, f floor) bool {
		ok = f.generation <= generation
		return ok
	})
	return victims, ok
}

// overlapped visits the ranges that overlap [start, end), in ascending order.
func (dir *directory) overlapped(start, end []byte, visit func(*rangeState) bool) {
	from := string(start)
	dir.byStart.Descend(from, func(at string, r *rangeState) bool {
		if bytes.Compare(r.desc.GetEnd(), start) > 0 {
			from = at
		}
		return false
	})
	limit := string(end)
	dir.byStart.Ascend(from, func(at string, r *rangeState) bool {
		return at < limit && visit(r)
	})
}

func (dir *directory) floorsOver(start, end string, visit func(at string, f floor) bool) {
	from := start
	dir.floors.Descend(start, func(at string, f floor) bool {
		if f.end > start {
			from = at
		}
		return false
	})
	dir.floors.Ascend(from, func(at string, f floor) bool {
		return at < end && visit(at, f)
	})
}

// insert adds r, and interns its descriptor. Its span must not overlap any range; see admit and
// remove.
func (dir *directory) insert(r *rangeState) {
	dir.carve(string(r.desc.GetStart()), string(r.desc.GetEnd()))
	before, after := dir.around(r)
	r.desc = dir.intern(r.desc, before, after)
	dir.adjacent += adjacencyDelta(before, r, after)
	dir.byID[r.id()] = r
	_, replaced := dir.byStart.Set(r.startKey(), r)
	invariant.Check(!replaced, "range %d overlaps another range in the directory", r.id())
}

// remove deletes r and records a generation floor for its span.
func (dir *directory) remove(r *rangeState) {
	start, end := r.startKey(), string(r.desc.GetEnd())
	_, found := dir.byStart.Delete(start)
	invariant.Check(found, "range %d is missing from the directory's key index", r.id())
	delete(dir.byID, r.id())
	before, after := dir.around(r)
	dir.adjacent -= adjacencyDelta(before, r, after)
	dir.floors.Set(start, floor{end: end, generation: r.generation() + 1})
}

// around returns the nearest range on each side of r, which must be absent. Either may be nil.
func (dir *directory) around(r *rangeState) (before, after *rangeState) {
	start := r.startKey()
	dir.byStart.Descend(start, func(_ string, o *rangeState) bool { before = o; return false })
	dir.byStart.Ascend(start, func(_ string, o *rangeState) bool { after = o; return false })
	return before, after
}

// adjacencyDelta returns the change in directory.adjacent from inserting r between two ranges.
func adjacencyDelta(before, r, after *rangeState) int {
	return adjacency(before, r) + adjacency(r, after) - adjacency(before, after)
}

func adjacency(left, right *rangeState) int {
	if left != nil && right != nil && bytes.Equal(left.desc.GetEnd(), right.desc.GetStart()) {
		return 1
	}
	return 0
}

// carve clears the generation floors within [start, end), trimming any that extend beyond it.
func (dir *directory) carve(start, end string) {
	type piece struct {
		start string
		floor
	}
	var over []piece
	dir.floorsOver(start, end, func(at string, f floor) bool {
		over = append(over, piece{at, f})
		return true
	})
	for _, p := range over {
		dir.floors.Delete(p.start)
		if p.start < start {
			dir.floors.Set(p.start, floor{end: start, generation: p.generation})
		}
		if p.end > end {
			dir.floors.Set(end, floor{end: p.end, generation: p.generation})
		}
	}
}

// gaps returns the number of key spans that no known range covers.
func (dir *directory) gaps() int {
	if dir.byStart.Len() == 0 {
		return 1
	}
	gaps := dir.byStart.Len() - 1 - dir.adjacent
	if first, _, _ := dir.byStart.Min(); first > string([]byte{kv.SystemPrefix}) {
		gaps++
	}
	if _, last, _ := dir.byStart.Max(); string(last.desc.GetEnd()) < string([]byte{kv.EndPrefix}) {
		gaps++
	}
	return gaps
}

// before returns the last range that starts before key, or nil.
func (dir *directory) before(key []byte) (found *rangeState) {
	dir.byStart.Descend(string(key), func(at string, r *rangeState) bool {
		if at == string(key) {
			return true
		}
		found = r
		return false
	})
	return found
}

// after returns r's right neighbor, or nil at a gap or the end of the keyspace.
func (dir *directory) after(r *rangeState) (found *rangeState) {
	at := string(r.desc.GetEnd())
	dir.byStart.Ascend(at, func(start string, o *rangeState) bool {
		if start == at {
			found = o
		}
		return false
	})
	return found
}

func (dir *directory) previous(r *rangeState) *rangeState {
	found := dir.before(r.desc.GetStart())
	if found == nil || !bytes.Equal(found.desc.GetEnd(), r.desc.GetStart()) {
		return nil
	}
	return found
}

// last returns the range with the highest keys, or nil.
func (dir *directory) last() *rangeState {
	_, r, _ := dir.byStart.Max()
	return r
}
