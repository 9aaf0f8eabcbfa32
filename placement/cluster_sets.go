package placement

import (
	"cmp"
	"encoding/binary"
	"slices"
	"time"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// replicaSet groups the ranges that have the same rule, the same leader, and replicas in the same
// state on the same nodes. Health, the counters of Status and the repair queue are kept per set, so
// a node's failure costs work per set and not per range.
//
// That is exact because assess depends only on the nodes and on what setKey encodes, so any range
// of a set gives the health of all. A change to a range is followed by its review, which moves it
// to the right set. A change to a node is followed by a review of its sets; see sweep. Any new
// property of a range that affects assess or the choice in nextChange must be added to setKey.
type replicaSet struct {
	id     uint64 // in order of creation, for deterministic iteration
	key    string // in rule.sets
	rule   *resolvedRule
	leader ids.NodeID
	nodes  []*node // those of the replicas and the leader, sorted by ID; immutable

	ranges *btree.BTreeG[member]
	bytes  int64 // total size of the ranges; see cluster.weigh

	health health
	since  time.Duration // when it began to need a change; meaningless while it needs none
	front  repairItem    // its entry in the repair queue, while it needs a change

	// The next pass that wakes its ranges; see cluster.wakes.
	wakeAt   time.Duration
	wakeFrom member
}

// member is a range in a replica set. since is when the range began to need a change, or never if
// that is the set's time. Only a range that joins a set which needs a change has a time of its own.
type member struct {
	since time.Duration
	id    ids.RangeID
}

func memberOrder(a, b member) bool {
	return a.since < b.since || a.since == b.since && a.id < b.id
}

func (s *replicaSet) needsChange() bool { return s.health.need != needNothing }

// setKey appends the properties of r, other than its rule, that determine its health.
func (c *cluster) setKey(key []byte, r *rangeState) []byte {
	key = binary.AppendUvarint(key, uint64(r.leader))
	key = append(key, byte(boolToInt(r.straddles)), byte(boolToInt(r.changing())),
		byte(boolToInt(r.dormant)))
	var room [maxVoters]*metapb.Replica
	replicas := append(room[:0], r.desc.GetReplicas()...)
	slices.SortFunc(replicas, func(a, b *metapb.Replica) int {
		return cmp.Compare(a.GetNodeId(), b.GetNodeId())
	})
	for _, p := range replicas {
		key = binary.AppendUvarint(key, p.GetNodeId())
		key = binary.AppendUvarint(key, uint64(p.GetRole()))
		limit := c.phaseLimit(r, ids.NodeID(p.GetNodeId()))
		behind := r.lagOf(p) > 0 || r.dormant && r.confirmed&r.bitOf(ids.NodeID(p.GetNodeId())) == 0
		key = append(key, byte(limit), byte(boolToInt(behind)))
	}
	return key
}

// setFor returns the set in which r belongs, creating it if necessary.
func (c *cluster) setFor(r *rangeState) *replicaSet {
	var room [64]byte
	key := c.setKey(room[:0], r)
	if s := r.rule.sets[string(key)]; s != nil {
		return s
	}
	c.lastSet++
	s := &replicaSet{
		id: c.lastSet, key: string(key), rule: r.rule, leader: r.leader,
		ranges: btree.NewBTreeGOptions(memberOrder, btree.Options{NoLocks: true}),
		health: health{need: needNothing}, wakeAt: never, wakeFrom: member{since: never},
	}
	for _, p := range r.desc.GetReplicas() {
		s.nodes = append(s.nodes, c.node(ids.NodeID(p.GetNodeId())))
	}
	if r.leader != 0 && r.desc.ReplicaOn(uint64(r.leader)) == nil {
		s.nodes = append(s.nodes, c.node(r.leader))
	}
	slices.SortFunc(s.nodes, func(a, b *node) int { return cmp.Compare(a.id, b.id) })
	for _, n := range s.nodes {
		n.sets.Set(s.id, s)
	}
	s.rule.sets[s.key] = s
	c.sets.Set(s.id, s)
	return s
}

// dropIfEmpty deletes a set, which may be nil, if it has no ranges.
func (c *cluster) dropIfEmpty(s *replicaSet) {
	if s == nil || s.ranges.Len() > 0 {
		return
	}
	for _, n := range s.nodes {
		n.sets.Delete(s.id)
	}
	delete(s.rule.sets, s.key)
	c.sets.Delete(s.id)
}

// sample returns one of the ranges of a set.
func (c *cluster) sample(s *replicaSet) *rangeState {
	m, _ := s.ranges.Min()
	return c.dir.byID[m.id]
}

// tally adds s to (sign 1) or removes it from (sign -1) the health counters and the repair queue.
// It is called before and after every change to the set's ranges, health or times.
func (c *cluster) tally(s *replicaSet, sign int) {
	ranges := sign * s.ranges.Len()
	c.tolerates[s.health.tolerates] += ranges
	c.under += ranges * boolToInt(s.health.under)
	c.missing += int64(sign) * s.health.missing * s.bytes
	if s.health.sleep.dormant && ranges != 0 {
		c.tallySleep(s, ranges)
	}
	switch {
	case ranges == 0 || !s.needsChange():
	case sign < 0:
		c.repairQueue.Delete(s.front)
	default:
		first, _ := s.next(member{since: never + 1})
		s.front = repairItem{s.health.need, s.health.tolerates, first, s.id}
		c.repairQueue.Set(s.front)
	}
}

// review moves r to the right replica set, after a change to its replicas, its leader or its rule.
// If r needs a change, it keeps its waiting time and is checked again.
func (c *cluster) review(r *rangeState) {
	c.reviews++
	old, since := r.set, c.now
	if old != nil && old.needsChange() {
		since = r.repairItem().since
	}
	c.untrack(r)
	s, h := c.setFor(r), c.assess(r)
	if s.ranges.Len() == 0 {
		s.health, s.since = h, since
	} else if h != s.health { // the set's own review is still pending
		c.setHealth(s, h, c.now)
	}
	c.tally(s, -1)
	r.set, r.since = s, s.memberTime(since)
	s.ranges.Set(member{r.since, r.id()})
	s.bytes += r.load.bytes
	c.tally(s, +1)
	c.dropIfEmpty(old)
	if h.changing {
		c.changing.Insert(r.id())
	}
	if h.halted {
		c.halted.Insert(r.id())
	}
	if r.leader == 0 && !r.dormant {
		c.leaderUnknown.Insert(r.id())
	}
	if s.needsChange() {
		c.checkQueue.Set(r.repairItem())
	}
	c.trackMisplacedLeader(r)
	c.trackPeers(r, c.opByRange[r.id()])
}

// memberTime returns member.since for a range that has waited since the given time.
func (s *replicaSet) memberTime(since time.Duration) time.Duration {
	if !s.needsChange() || since == s.since {
		return never
	}
	return since
}

// untrack removes r from its set, and from all health counters and queues.
func (c *cluster) untrack(r *rangeState) {
	s := r.set
	if s == nil {
		return
	}
	if s.health.changing {
		c.changing.Delete(r.id())
	}
	if s.health.halted {
		c.halted.Delete(r.id())
	}
	if s.leader == 0 {
		c.leaderUnknown.Delete(r.id())
	}
	if s.needsChange() {
		c.checkQueue.Delete(r.repairItem())
		c.stopAwaitingSender(r)
	}
	c.tally(s, -1)
	s.ranges.Delete(member{r.since, r.id()})
	s.bytes -= r.load.bytes
	c.tally(s, +1)
	r.set = nil
}

// setHealth records the health that s has had since the given time. If its ranges need a change,
// they are all checked again.
func (c *cluster) setHealth(s *replicaSet, h health, since time.Duration) {
	c.tally(s, -1)
	if !s.needsChange() || since < s.since {
		s.since = since
	}
	s.health = h
	if c.tally(s, +1); s.needsChange() {
		c.checkQueue.Set(s.front)
	}
}

// reviewSet recomputes the health of s after a change to the nodes. The repair queue orders its
// ranges by the time of that change, unless they have waited longer.
//
// It also resets the ranges' own times if they are later than that, or if s needs no change. An
// earlier review of the range has paid for that work, but there may be much of it, so reviewSet
// resets at most limit times and returns how many.
func (c *cluster) reviewSet(s *replicaSet, since time.Duration, limit int) (reset int) {
	c.reviews++
	c.setHealth(s, c.assess(c.sample(s)), since)
	if !s.needsChange() {
		since = never
	}
	for ; reset < limit; reset++ {
		last, _ := s.ranges.Max()
		if last.since <= since {
			break
		}
		r := c.dir.byID[last.id]
		c.tally(s, -1)
		s.ranges.Delete(last)
		r.since = s.memberTime(since)
		s.ranges.Set(member{r.since, r.id()})
		c.tally(s, +1)
	}
	if reset > 0 && s.needsChange() {
		c.checkQueue.Set(s.front)
	}
	return reset
}

// next returns the first range of s at or after a position in the repair queue, with the time since
// which it has waited. It merges the ranges that have their own time with the others.
func (s *replicaSet) next(from member) (first member, ok bool) {
	s.ranges.Ascend(from, func(m member) bool {
		first, ok = m, true
		return false
	})
	if from.since > s.since {
		return first, ok
	}
	pivot := member{since: never}
	if from.since == s.since {
		pivot.id = from.id
	}
	s.ranges.Ascend(pivot, func(m member) bool {
		shared := member{s.since, m.id}
		if m.since == never && (!ok || memberOrder(shared, first)) {
			first, ok = shared, true
		}
		return false
	})
	return first, ok
}

// leaderless returns the number of ranges without a known leader on a live node, and the lowest
// IDs among them, up to maxNamed.
func (c *cluster) leaderless() (count int, lowest []ids.RangeID) {
	add := func(set *btree.Set[ids.RangeID]) {
		count += set.Len()
		for i := range min(set.Len(), maxNamed) {
			id, _ := set.GetAt(i)
			lowest = append(lowest, id)
		}
	}
	add(&c.leaderUnknown)
	for _, id := range c.order {
		if n := c.nodes[id]; n.phase < phaseLive {
			add(&n.leads)
		}
	}
	count += c.stranded
	c.strandedSets.Scan(func(_ uint64, s *replicaSet) bool {
		for i := range min(s.ranges.Len(), maxNamed) {
			m, _ := s.ranges.GetAt(i)
			lowest = append(lowest, m.id)
		}
		return len(lowest) < maxNamed*maxNamed
	})
	slices.Sort(lowest)
	return count, lowest[:min(count, maxNamed)]
}
