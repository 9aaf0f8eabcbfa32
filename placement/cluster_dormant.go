package placement

import (
	"cmp"
	"math/bits"
	"slices"
	"time"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A dormant range has no leader to report on it. Instead each replica reports its mark, and the
// driver records which voters have confirmed the mark of the newest term.
//
//   - The range is available if a majority has confirmed and a majority lives. No later leader can
//     have existed then, so a stale mark never counts as a healthy range.
//   - A voter that has not confirmed counts as behind. If its node lives, the driver has the range
//     woken, and Raft catches the voter up, or finds that its disk was rolled back.
//   - A node with the mark of a replica that the range has dropped is told to wake it. The replica
//     campaigns, and gets its removal notice.
//
// Checkers and schedulers plan for a dormant range as for any other. Its leader field names the
// node that gets the commands, and a command wakes the range there. The range is not among that
// node's leaders, so neither a drain nor leader balancing wakes anything. Instead every node gets
// the leader policy, which it follows when it wakes a range.

const (
	// maxWakes limits the ranges that one reply wakes.
	maxWakes = 128
	// wakeAgainAfter is the pause before a range is named again.
	wakeAgainAfter = 5 * time.Second
	// wakeRepeats is how often an obsolete replica is named, in case replies are lost.
	wakeRepeats = 3
	// presumeFor is how long voters have to confirm a new mark before they count as behind. They
	// unload together, but report at different moments.
	presumeFor = 5 * time.Second
)

// sleep is the state of a dormant range. Its sets have a bit for each position in the descriptor.
type sleep struct {
	dormant   bool
	confirmed uint16
	// doubted holds the voters in confirmed that must report the mark again, or for the first time.
	doubted uint16
}

// nodeMarks is the driver's view of a node's dormant replicas.
type nodeMarks struct {
	// owed is set until this incarnation has listed all its marks. No confirmation counts
	// meanwhile.
	owed bool
	// dropped is set if a range has dropped its replica during an outage. It may still have the
	// mark, so it must list them all when it returns.
	dropped     bool
	incarnation uint64
	confirmed   int // the ranges that have its bit
	unconfirmed int // the dormant ranges in which it does not count, as of their last review

	obsolete []ids.RangeID                  // ranges to wake, because its mark is out of date
	repeats  []repeatedWake                 // those that have been named before, oldest first
	waking   btree.Map[uint64, *replicaSet] // the sets that it must wake, by ID
	reported *metapb.Dormancy
	slowAt   time.Duration // when it may get further wakes, although it has no room
}

// wanted reports whether the node must list all its marks.
func (m *nodeMarks) wanted() bool { return m.owed || m.dropped }

// unconfirmedNow is an up-to-date lower bound, even if the node's review is pending.
func (m *nodeMarks) unconfirmedNow() int {
	return max(m.unconfirmed, m.confirmed*boolToInt(m.owed))
}

// repeatedWake is an obsolete replica that will be named again.
type repeatedWake struct {
	id   ids.RangeID
	sent int
	due  time.Duration
}

// presumption is a mark for which some voters are only presumed to have confirmed.
type presumption struct {
	id    ids.RangeID
	term  ids.Term
	until time.Duration
}

// bitOf returns the bit of a node's replica, or 0 if it has none.
func (r *rangeState) bitOf(n ids.NodeID) uint16 {
	for i, p := range r.desc.GetReplicas() {
		if ids.NodeID(p.GetNodeId()) == n {
			return 1 << i
		}
	}
	return 0
}

// confirms reports whether n counts as having the mark of the dormant range r.
func (n *node) confirms(r *rangeState) bool {
	return r.confirmed&r.bitOf(n.id) != 0 &&
		(!n.marks.owed || canary.On(canary.RestartKeepsConfirmations))
}

// lacksMark reports whether a voter of a dormant range may be out of date.
func (c *cluster) lacksMark(r *rangeState, p *metapb.Replica) bool {
	return r.dormant && !c.node(ids.NodeID(p.GetNodeId())).confirms(r)
}

// sleepHealth is the part of health that concerns a dormant range.
type sleepHealth struct {
	dormant bool
	// doubtful means that no majority has confirmed the mark, which may therefore be obsolete.
	doubtful  bool
	available bool
	// waker is the node that must wake the range for a live voter that has not confirmed, or 0.
	waker ids.NodeID
	// lacking has a bit for each voter that has not confirmed, in the order of their node IDs.
	lacking uint16
}

// assessSleep must use only those properties of r that setKey encodes.
func (c *cluster) assessSleep(r *rangeState) sleepHealth {
	h, voters := sleepHealth{dormant: true}, r.desc.GetReplicas()
	var live, confirmed int
	var behind bool
	for _, p := range voters {
		n := c.node(ids.NodeID(p.GetNodeId()))
		alive := n.phase >= phaseLive
		live += boolToInt(alive)
		if !n.confirms(r) {
			behind = behind || alive && !n.marks.owed
			h.lacking |= 1 << countBelow(voters, n.id)
			continue
		}
		if confirmed++; alive && h.waker != r.leader && (n.id == r.leader || n.id > h.waker) {
			h.waker = n.id
		}
	}
	h.doubtful = 2*confirmed <= len(voters) && !canary.On(canary.DriverTrustsOneMark)
	h.available = !h.doubtful && 2*live > len(voters)
	if !behind || 2*live <= len(voters) {
		h.waker = 0
	}
	return h
}

func countBelow(voters []*metapb.Replica, n ids.NodeID) (count int) {
	for _, p := range voters {
		count += boolToInt(ids.NodeID(p.GetNodeId()) < n)
	}
	return count
}

// tallySleep is the part of tally for a set of dormant ranges, of which so many are added.
func (c *cluster) tallySleep(s *replicaSet, ranges int) {
	h := s.health.sleep
	c.dormant += ranges * boolToInt(h.available)
	c.doubtful += ranges * boolToInt(h.doubtful)
	for rest := h.lacking; rest != 0; rest &= rest - 1 {
		s.nodes[bits.TrailingZeros16(rest)].marks.unconfirmed += ranges
	}
	index := func(sets *btree.Map[uint64, *replicaSet]) {
		if ranges > 0 {
			sets.Set(s.id, s)
		} else {
			sets.Delete(s.id)
		}
	}
	if !h.available {
		c.stranded += ranges
		index(&c.strandedSets)
	}
	if h.waker != 0 {
		index(&c.node(h.waker).marks.waking)
	}
}

// setConfirmed replaces r.confirmed. The caller must review r.
func (c *cluster) setConfirmed(r *rangeState, confirmed uint16) {
	for changed := r.confirmed ^ confirmed; changed != 0; changed &= changed - 1 {
		i := bits.TrailingZeros16(changed)
		n := c.node(ids.NodeID(r.desc.GetReplicas()[i].GetNodeId()))
		n.marks.confirmed += 2*int(confirmed>>i&1) - 1
	}
	r.confirmed, r.doubted = confirmed, r.doubted&confirmed
}

// unconfirm takes voters out of r.confirmed.
func (c *cluster) unconfirm(r *rangeState, voters uint16) {
	if r.confirmed&voters != 0 {
		c.setConfirmed(r, r.confirmed&^voters)
		c.review(r)
	}
}

// endSleep forgets r's mark, because next supersedes its descriptor or has a later term. A node
// that next does not list would keep its mark forever, so it must wake the replica.
func (c *cluster) endSleep(r *rangeState, next *metapb.RangeDescriptor) {
	if !r.dormant {
		return
	}
	for i, p := range r.desc.GetReplicas() {
		if r.confirmed&(1<<i) != 0 && next.ReplicaOn(p.GetNodeId()) == nil {
			c.node(ids.NodeID(p.GetNodeId())).wakeObsolete(r.id())
		}
	}
	c.setConfirmed(r, 0)
	c.setLeader(r, 0, r.term)
	r.dormant = false
}

func (n *node) wakeObsolete(id ids.RangeID) {
	n.marks.obsolete = append(n.marks.obsolete, id)
}

// applyMarks merges the marks of a report into the directory. Malformed ones are ignored.
func (c *cluster) applyMarks(n *node, r *metapb.NodeReport) {
	if r.GetPart() == 0 && (r.GetWithMarks() || r.GetFull() && n.marks.wanted()) {
		n.marks.obsolete, n.marks.repeats = nil, nil
		c.eachConfirmed(n, func(r *rangeState, bit uint16) { r.doubted |= bit })
	}
	for _, list := range [...][][]byte{r.GetAllMarks(), r.GetMarks()} {
		for _, data := range list {
			if m, err := dormant.Parse(data); err == nil {
				c.applyMark(n, m)
			}
		}
	}
	for _, id := range r.GetUnmarked() {
		if r := c.dir.byID[ids.RangeID(id)]; r != nil {
			c.unconfirm(r, r.bitOf(n.id))
		}
	}
}

// eachConfirmed visits the ranges that have n's bit.
func (c *cluster) eachConfirmed(n *node, visit func(r *rangeState, bit uint16)) {
	left := n.marks.confirmed
	n.holds.Scan(func(id ids.RangeID) bool {
		if r := c.dir.byID[id]; r.confirmed&r.bitOf(n.id) != 0 {
			left--
			visit(r, r.bitOf(n.id))
		}
		return left > 0
	})
}

// oweMarks suspends the confirmations of a node that has restarted: it may have lost marks.
func (c *cluster) oweMarks(n *node, incarnation uint64) {
	if incarnation == n.marks.incarnation {
		return
	}
	if n.marks.incarnation = incarnation; !n.marks.owed {
		n.marks.owed, n.wantFull = true, true
		c.reviewMarksOf(n)
	}
	n.partialReport = fullReport{}
}

// marksListed ends a node's full report of its marks.
func (c *cluster) marksListed(n *node) {
	if !canary.On(canary.RestartKeepsConfirmations) {
		c.eachConfirmed(n, func(r *rangeState, bit uint16) { c.unconfirm(r, r.doubted&bit) })
	}
	n.marks.owed, n.marks.dropped = false, false
	c.reviewMarksOf(n)
}

func (c *cluster) reviewMarksOf(n *node) {
	if c.dormant+c.stranded > 0 {
		c.reviewOf(n)
		c.nodesChanged()
	}
}

// applyMark merges one mark.
func (c *cluster) applyMark(from *node, m dormant.Mark) {
	h := m.Header()
	r := c.dir.byID[h.Range]
	if r != nil && (h.Generation < r.generation() || h.Term < r.term) {
		// A member is caught up by the leader, or by the one that the driver has elected. A later
		// term with an older descriptor is a second history, which an election exposes.
		if bit := r.bitOf(from.id); bit != 0 && h.Term <= r.term && h.Generation <= r.generation() {
			c.unconfirm(r, bit)
		} else {
			from.wakeObsolete(h.Range)
		}
		return
	}
	newer := r == nil || !r.dormant || h.Term > r.term || h.Generation > r.generation()
	if newer {
		if r = c.beginSleep(r, m.Decode()); r == nil {
			from.wakeObsolete(h.Range)
			return
		}
	}
	bit := r.bitOf(from.id)
	if r.doubted &^= bit; newer || r.confirmed&bit == 0 {
		c.setConfirmed(r, r.confirmed|bit)
		c.review(r)
	}
}

// beginSleep records a mark that is newer than r, which may be nil. It returns nil if other ranges
// supersede the mark. Otherwise the caller must review the result.
func (c *cluster) beginSleep(r *rangeState, m *dormant.Contents) *rangeState {
	// A presumption only prolongs what the driver already believes. The first mark of an unknown or
	// unavailable range may have been waiting in a node's queue for any length of time.
	available := r != nil && !c.hasNoLeader(r)
	if r == nil || m.Generation > r.generation() {
		if r = c.applyDescriptor(r, m.Descriptor); r == nil {
			return nil
		}
	}
	var presumed uint16
	for i, p := range r.desc.GetReplicas() {
		// The leader has waited for all voters that were present.
		n := c.node(ids.NodeID(p.GetNodeId()))
		if available && n.phase >= phaseLive && (m.Term > r.term || !c.unresponsive(r, p)) {
			presumed |= 1 << i
		}
	}
	c.setLeader(r, 0, m.Term)
	delete(c.sched.warmups, r.id())
	c.observe(r, &metapb.RangeFact{Stats: m.Stats})
	r.dormant = true
	if r.bitOf(m.Leader) == 0 { // commands need a voter
		m.Leader = ids.NodeID(r.desc.GetReplicas()[0].GetNodeId())
	}
	c.setLeader(r, m.Leader, m.Term)
	c.setConfirmed(r, presumed)
	if r.doubted = presumed; presumed != 0 {
		c.presumptions = append(c.presumptions, presumption{r.id(), r.term, c.now + presumeFor})
	}
	return r
}

// endPresumptions unconfirms the voters that have not reported a new mark in time.
func (c *cluster) endPresumptions() {
	for len(c.presumptions) > 0 && c.presumptions[0].until <= c.now {
		p := c.presumptions[0]
		c.presumptions = withoutFirst(c.presumptions)
		if r := c.dir.byID[p.id]; r != nil && r.term == p.term {
			c.unconfirm(r, r.doubted)
		}
	}
}

// wakerOf returns the node that should get the next request for a dormant range, or 0 if the range
// is unavailable. That is its last leader, unless another voter is more fit to lead.
func (c *cluster) wakerOf(r *rangeState) ids.NodeID {
	if c.hasNoLeader(r) {
		return 0
	}
	var room [maxVoters]*node
	voters := room[:0]
	for _, p := range r.desc.GetReplicas() {
		voters = append(voters, c.node(ids.NodeID(p.GetNodeId())))
	}
	fitness := func(n *node) int {
		live := n.phase >= phaseLive
		return 4*boolToInt(live) + 2*boolToInt(n.confirms(r)) + boolToInt(n.mayLead())
	}
	spread := func(n *node) uint64 { return (uint64(r.id()) + uint64(n.id)) * 0x9e3779b97f4a7c15 }
	return slices.MaxFunc(voters, func(a, b *node) int {
		return cmp.Or(cmp.Compare(fitness(a), fitness(b)), cmp.Compare(r.rank(b), r.rank(a)),
			cmp.Compare(boolToInt(a.id == r.leader), boolToInt(b.id == r.leader)),
			cmp.Compare(spread(a), spread(b)))
	}).id
}

// leaderPolicy returns what followRules enforces, for the node that has sent a report.
func (c *cluster) leaderPolicy(r *metapb.NodeReport) *metapb.LeaderPolicy {
	p := &metapb.LeaderPolicy{}
	for _, id := range c.order {
		if n := c.nodes[id]; !n.gone() && (n.sheds() || n.unfit || n.readOnly) {
			p.UnfitNodes = append(p.UnfitNodes, uint64(id))
		}
	}
	if r.RulesVersion != nil && r.GetRulesVersion() != c.ruleSet.Version() {
		p.Rules = c.ruleSet.Proto()
	}
	return p
}

// canWake reports whether a dormant range's last leader can carry out a command.
func (c *cluster) canWake(r *rangeState) bool {
	n := c.nodes[r.leader]
	return n.phase >= phaseLive && n.confirms(r)
}

// reassign gives a dormant range's commands to the voter that is most fit to lead, unless its last
// leader may lead. It reports whether it did, and has then reviewed the range.
func (c *cluster) reassign(r *rangeState) bool {
	if !r.dormant || c.canWake(r) && c.nodes[r.leader].mayLead() {
		return false
	}
	waker := c.wakerOf(r)
	if waker == 0 || waker == r.leader {
		return false
	}
	c.setLeader(r, waker, r.term)
	c.review(r)
	return true
}

// obsoleteWakes returns the obsolete replicas that n must wake now. Nothing acknowledges a wake, so
// each is sent wakeRepeats times. If all those replies are lost, the replica stays until a snapshot
// needs its keys, or until the node next lists its marks.
func (c *cluster) obsoleteWakes(n *node, limit int) (list []uint64) {
	for m := &n.marks; len(list) < limit; {
		var w repeatedWake
		switch {
		case len(m.repeats) > 0 && m.repeats[0].due <= c.now:
			w, m.repeats = m.repeats[0], withoutFirst(m.repeats)
		case len(m.obsolete) > 0:
			w.id, m.obsolete = m.obsolete[0], withoutFirst(m.obsolete)
		default:
			return list
		}
		if r := c.dir.byID[w.id]; r != nil && r.confirmed&^r.doubted&r.bitOf(n.id) != 0 {
			continue // it has since reported the current mark
		}
		if list = append(list, uint64(w.id)); w.sent+1 < wakeRepeats {
			m.repeats = append(m.repeats, repeatedWake{w.id, w.sent + 1, c.now + wakeAgainAfter})
		}
	}
	return list
}

// withoutFirst drops the head of a queue, and frees the queue if that was all.
func withoutFirst[T any](queue []T) []T {
	if len(queue) == 1 {
		return nil
	}
	return queue[1:]
}

// wakes returns the ranges that n must wake. A lost reply only delays them.
func (c *cluster) wakes(n *node) (list []uint64) {
	limit := maxWakes
	if z := n.marks.reported; z != nil && !dormant.HasRoom(int(z.GetLoaded()), int(z.GetLimit())) {
		if c.now < n.marks.slowAt {
			return nil
		}
		limit, n.marks.slowAt = dormant.SlowLoads, c.now+time.Second
	}
	list = c.obsoleteWakes(n, limit)
	n.marks.waking.Scan(func(_ uint64, s *replicaSet) bool {
		if c.now < s.wakeAt {
			return true
		}
		from := s.wakeFrom
		s.wakeAt, s.wakeFrom = c.now+wakeAgainAfter, member{since: never}
		s.ranges.Ascend(from, func(m member) bool {
			if len(list) == limit {
				s.wakeAt, s.wakeFrom = never, m
				return false
			}
			list = append(list, uint64(m.id))
			return true
		})
		return len(list) < limit
	})
	return list
}
