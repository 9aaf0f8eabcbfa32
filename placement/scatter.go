package placement

import (
	"bytes"
	"cmp"
	"fmt"
	"hash/fnv"
	"math"
	"math/rand/v2"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const (
	// scatterFor is the maximum duration of a scatter.
	scatterFor = 30 * time.Minute
	// maxScatters limits concurrent scatters; beyond it, the oldest is abandoned. maxScattered
	// limits the number of ranges in one scatter.
	maxScatters  = 8
	maxScattered = 16384
	// scatterAtOnce limits the transfers that a request starts immediately.
	scatterAtOnce = 32
	// scatterPause is the interval between passes over a span. scatterStuck is how long a
	// temporarily blocked scatter waits before it gives up; see blocker.
	scatterPause = time.Second
	scatterStuck = 2 * time.Minute
	// scattersKept is the number of finished scatters retained for progress queries.
	scattersKept = 64
	// scatterTries limits the replica-node pairs compared per pass, across all spans, to about 20
	// ms of work. Later passes continue from there.
	scatterTries = 1 << 17
)

// scatterJob is a request to spread the leaders and replicas of a span evenly. It continues in the
// background until the span is balanced.
type scatterJob struct {
	id         uint64
	start, end []byte
	until      time.Duration
	stuck      time.Duration // when it became blocked, or never

	// A round examines every range once, and may take several passes.
	next, seen int     // resume index, and ranges examined in this round
	found      int     // blocked ranges found by earlier passes of this round
	bar        blocker // what blocked those ranges
	acted      bool    // this round planned an operator, so the job is not finished
	partly     bool    // the last pass did not complete the round

	ranges, waiting   int    // as of the last pass: ranges in the span, and those that should move
	waitsFor          string // what blocked the last complete round
	temporary         bool   // the blocker in waitsFor may clear on its own
	leaders, replicas uint64
	bytes             int64
	failed            uint64
	ended             bool
	why               string // reason for ending before the span was balanced
}

// scatter starts spreading the leaders and replicas of the ranges that overlap [start, end); an
// empty end is unbounded. The order is pseudo-random, seeded by the span, and only necessary moves
// are made. It returns the operators that may start immediately; schedule continues the job, even
// while placement is paused. If the span is already balanced, the returned job has ended and has no
// ID. It fails if no range in the span is known. REQUIRES: influence is up to date.
func scatter(
	c *cluster, start, end []byte,
) (s *scatterJob, ops []*operator, note string, err error) {
	c.countAble()
	limit := c.moveLimit(0)
	p := newPass(c, budget{transfers: scatterAtOnce, moves: limit, limit: limit})
	s = &scatterJob{id: c.sched.lastScatter + 1, start: start, end: end, stuck: never}
	for _, o := range c.sched.scatters {
		if bytes.Equal(o.start, start) && bytes.Equal(o.end, end) {
			s = o // reuse the running job: the request is a retry, perhaps after a lost reply
		}
	}
	s.until = c.now + scatterFor
	v := p.scatter(s)
	switch {
	case s.ranges == 0:
		return nil, nil, "", fmt.Errorf("%w: no known range overlaps these keys", ErrRefused)
	case v == balanced:
		return &scatterJob{ranges: s.ranges, ended: true}, nil,
			fmt.Sprintf("%s already spread evenly", rangesAre(s.ranges)), nil
	}
	if s.id > c.sched.lastScatter {
		c.sched.lastScatter = s.id
		c.sched.scatters = append(c.sched.scatters, s)
	}
	for len(c.sched.scatters) > maxScatters {
		c.endScatter(c.sched.scatters[0], "it was replaced by newer scatters")
		c.sched.scatters = c.sched.scatters[1:]
	}
	c.sched.next[scattered] = c.now + scatterPause
	return s, p.ops, fmt.Sprintf("%s being spread; the remaining moves will start as nodes become available, for up to %s", rangesAre(s.ranges), formatDuration(scatterFor)), nil
}

func rangesAre(ranges int) string {
	if ranges == 1 {
		return "1 range is"
	}
	return fmt.Sprintf("%d ranges are", ranges)
}

// endScatter ends a job. why is empty if its span is balanced.
func (c *cluster) endScatter(s *scatterJob, why string) {
	s.ended, s.why = true, why
	kept := append(c.sched.scattersEnded, s)
	c.sched.scattersEnded = kept[max(0, len(kept)-scattersKept):]
}

// findScatter returns the job with the given ID, or nil.
func (c *cluster) findScatter(id uint64) *scatterJob {
	for _, all := range [...][]*scatterJob{c.sched.scatters, c.sched.scattersEnded} {
		for _, s := range all {
			if s.id == id {
				return s
			}
		}
	}
	return nil
}

// record adds a finished operator to the job's totals.
func (s *scatterJob) record(c *cluster, op *operator, result outcome) {
	if s == nil {
		return
	}
	if result != succeeded {
		s.failed++
		return
	}
	for _, st := range op.steps {
		switch r := op.rangeOf(c, st); {
		case st.kind == transferLeader:
			s.leaders++
		case st.kind == addLearner && r != nil:
			s.replicas++
			s.bytes += r.load.bytes
		}
	}
}

func (s *scatterJob) progress(c *cluster) *adminpb.ScatterProgress {
	p := &adminpb.ScatterProgress{
		Id: s.id, Ranges: uint64(s.ranges), Waiting: uint64(s.waiting), LeadersMoved: s.leaders,
		ReplicasMoved: s.replicas, BytesMoved: uint64(max(0, s.bytes)), Failed: s.failed,
		Ended: s.ended, Why: s.why,
	}
	if !s.ended && s.waiting > 0 {
		p.Why = s.waitsFor
	}
	c.ops.Scan(func(_ uint64, op *operator) bool {
		if s.id != 0 && op.scatter == s.id {
			p.Running++
		}
		return true
	})
	return p
}

// continueScatters advances the running scatter jobs.
func continueScatters(p *pass) verdict {
	s := &p.c.sched
	worst := balanced
	s.scatters = slices.DeleteFunc(s.scatters, func(one *scatterJob) bool {
		v := p.scatter(one)
		switch {
		case one.partly: // wait for the end of the round
		case v != blocked:
			one.stuck = never
		case one.stuck == never:
			one.stuck = p.c.now
		}
		switch {
		case v == balanced:
			p.c.endScatter(one, "")
		case v == blocked && !one.temporary:
			p.c.endScatter(one, fmt.Sprintf("%d of %d ranges need to move but cannot: %s", one.waiting, one.ranges, one.waitsFor))
		case v == blocked && p.c.now-one.stuck >= scatterStuck:
			p.c.endScatter(one, fmt.Sprintf("%d of %d ranges need to move but have been blocked for %s: %s",
				one.waiting, one.ranges, formatDuration(scatterStuck), one.waitsFor))
		case one.until <= p.c.now:
			p.c.endScatter(one, fmt.Sprintf("it timed out after %s with %d of %d ranges still to move", formatDuration(scatterFor), one.waiting, one.ranges))
		default:
			worst = max(worst, v)
			return false
		}
		return true
	})
	return worst
}

// spanCount counts a node's leaders and replicas within a span, including the effect of running
// operators.
type spanCount struct {
	leaders, replicas int
	capacity          float64 // as in diskNode; 0 if excluded from byte balancing
}

// spanScan is one pass over a span.
type spanScan struct {
	*pass
	levels *byteBalancer
	may    map[*resolvedRule]*targetList
	moves  int           // replica moves planned in this pass
	stay   int           // replicas that should move but are blocked
	tries  int           // remaining comparison budget
	ranges []*rangeState // in random order
	counts map[ids.NodeID]*spanCount
	within map[ids.RangeID]bool
	better map[ids.RangeID]bool // ranges that should move and have no operator
	moving bool                 // the span has running operators
	bar    blocker
}

// blocker records why ranges that need to move are blocked. Temporary reasons take precedence,
// since a job can end immediately only if it has no temporary blocker.
type blocker struct {
	why       string
	temporary bool
}

// waits records a temporary reason why r cannot move.
func (b *blocker) waits(r *rangeState, why string) {
	if !b.temporary {
		b.why, b.temporary = fmt.Sprintf("%v: %s", r.id(), why), true
	}
}

// stays records a blocker that persists until the cluster changes.
func (b *blocker) stays(why string) {
	if b.why == "" {
		b.why = why
	}
}

// targetList caches the nodes that may take replicas under a rule, sorted by how many of the span's
// replicas they hold. moves is the number of moves that had been planned when they were sorted.
type targetList struct {
	nodes []diskNode
	moves int
}

// scatter plans the next operators of a job.
func (p *pass) scatter(s *scatterJob) verdict {
	look := p.scanSpan(s)
	look.bar = s.bar
	before := len(p.ops)
	uneven := look.spreadLeads()
	uneven = look.spreadReplicas(s) || uneven || s.found > 0
	for _, op := range p.ops[before:] {
		op.scatter = s.id
		delete(look.better, op.rng)
	}
	waiting := s.found + len(look.better)
	s.ranges, s.acted = len(look.ranges), s.acted || len(p.ops) > before
	s.bar = look.bar
	if s.partly {
		s.found += look.stay
		s.waiting = max(s.waiting, waiting)
		return acted
	}
	planned := s.acted || look.moving
	s.found, s.acted, s.waiting = 0, false, waiting
	s.waitsFor, s.temporary, s.bar = look.bar.why, look.bar.temporary, blocker{}
	return p.ended(planned, uneven)
}

func (p *pass) scanSpan(s *scatterJob) *spanScan {
	look := &spanScan{pass: p, levels: newByteBalancer(p), counts: make(map[ids.NodeID]*spanCount),
		within: make(map[ids.RangeID]bool), better: make(map[ids.RangeID]bool),
		may:   make(map[*resolvedRule]*targetList),
		tries: scatterTries / max(1, len(p.c.sched.scatters))}
	for _, h := range look.levels.nodes {
		look.of(h.n.id).capacity = h.capacity
	}
	end := s.end
	if len(end) == 0 {
		end = []byte{0xff}
	}
	p.c.dir.overlapped(s.start, end, func(r *rangeState) bool {
		if r.id() != systemRange {
			look.ranges = append(look.ranges, r)
			look.within[r.id()] = true
			look.take(r)
		}
		return len(look.ranges) < maxScattered
	})
	hash := fnv.New64a()
	hash.Write(s.start) // never fails
	seed := hash.Sum64()
	hash.Write(s.end)
	rng := rand.New(rand.NewPCG(seed, hash.Sum64()))
	rng.Shuffle(len(look.ranges), func(i, j int) {
		look.ranges[i], look.ranges[j] = look.ranges[j], look.ranges[i]
	})
	return look
}

func (s *spanScan) of(n ids.NodeID) *spanCount {
	if s.counts[n] == nil {
		s.counts[n] = &spanCount{}
	}
	return s.counts[n]
}

// take adds r to the per-node counts, as if its running operator had already finished.
func (s *spanScan) take(r *rangeState) {
	for _, p := range r.desc.GetReplicas() {
		s.of(ids.NodeID(p.GetNodeId())).replicas++
	}
	if r.leader != 0 && !r.dormant {
		s.of(r.leader).leaders++
	}
	if op := s.c.opByRange[r.id()]; op != nil {
		s.moving = true
		s.foresee(op)
	}
}

func (s *spanScan) foresee(op *operator) {
	for _, st := range op.steps[op.at:] {
		r := op.rangeOf(s.c, st)
		if r == nil {
			continue
		}
		st.effect(s.c, r, func(n ids.NodeID, replicas, leaders int, _ load) {
			s.of(n).replicas += replicas
			s.of(n).leaders += leaders
		})
	}
}

// spreadLeads plans transfers between nodes whose leader counts in the span differ by two or more,
// and reports whether any do.
func (s *spanScan) spreadLeads() (uneven bool) {
	for _, r := range s.ranges {
		from := s.c.nodes[r.leader]
		if from == nil || r.dormant {
			continue
		}
		var to *node
		for _, p := range r.desc.GetReplicas() {
			n := s.c.nodes[ids.NodeID(p.GetNodeId())]
			if n != nil && s.c.canLead(r, n) && r.rank(n) <= r.rank(from) &&
				s.of(from.id).leaders-s.of(n.id).leaders >= 2 &&
				(to == nil || s.of(n.id).leaders < s.of(to.id).leaders) {
				to = n
			}
		}
		if to == nil || !s.keepsCounts(from, to) &&
			s.nearlyEven(s.of(from.id).leaders, s.of(to.id).leaders, 1, len(s.leaders)) {
			continue
		}
		uneven = true
		s.better[r.id()] = true
		if why := s.whyNotMoving(r, s.left.transfers); why != "" {
			s.bar.waits(r, why)
			continue
		}
		s.moveLeader(r, from, to)
	}
	return uneven
}

// nearlyEven reports whether two nodes' counts are within one of their rounded share, if each range
// of the span counts for perRange. A large cluster accepts that if it cannot do better without an
// exchange: few of a node's other ranges can move to one particular node.
func (s *spanScan) nearlyEven(from, to, perRange, nodes int) bool {
	share := float64(len(s.ranges)*perRange) / float64(max(1, nodes))
	return s.c.registered > smallCluster &&
		float64(from) <= math.Ceil(share)+1 && float64(to) >= math.Floor(share)-1
}

// needless reports whether moving a replica of r would refine a nearly even spread at the expense
// of the nodes' bytes.
func (s *spanScan) needless(r *rangeState, from, to *node) bool {
	return s.nearlyEven(s.of(from.id).replicas, s.of(to.id).replicas, r.rule.Replicas,
		len(s.levels.nodes)) && !s.keepsEven(from, to, r.weight())
}

// whyNotMoving returns the reason why r cannot move now, or "". left is the remaining operator
// budget.
func (s *spanScan) whyNotMoving(r *rangeState, left int) string {
	switch {
	case left < 2 || len(s.ops)+2 > maxPlans:
		return "the limit on concurrent moves has been reached"
	case s.canMoveLeader(r):
		return ""
	case s.c.hasNoLeader(r):
		return "it has no leader to carry out the move"
	case s.c.backingOff(r):
		return fmt.Sprintf("an operator failed; placement will retry in %s",
			formatDuration(r.cooldownUntil-s.c.now))
	case r.cooldownUntil > s.c.now:
		return fmt.Sprintf("it moved recently and can move again in %s",
			formatDuration(r.cooldownUntil-s.c.now))
	}
	return "another change is in progress"
}

// unsearched reports whether the search for a range to move in exchange may have been incomplete:
// the node has more ranges than maxExchangeScan, and user ranges exist outside the span.
func (s *spanScan) unsearched(ranges int) bool {
	return ranges > maxExchangeScan && len(s.within)+1 < len(s.c.dir.byID)
}

// moveLeader plans a transfer of r. If that would unbalance the overall leader counts, a range
// outside the span is transferred the other way.
func (s *spanScan) moveLeader(r *rangeState, from, to *node) {
	var back *rangeState
	if len(s.leaders) > 0 && !s.keepsCounts(from, to) {
		s.examine(&to.leads, maxExchangeScan, func(o *rangeState) (enough bool) {
			if s.within[o.id()] || o.id() == systemRange || o.rank(from) > o.rank(to) {
				return false
			}
			if s.canMoveLeader(o) && s.c.canLead(o, from) {
				back = o
			} else if o.desc.ReplicaOn(uint64(from.id)) != nil {
				s.bar.waits(r, fmt.Sprintf("%v would have to move in exchange, but cannot right now", o.id()))
			}
			return back != nil
		})
		if back == nil {
			if s.bar.stays("nodes would lead unequal numbers of ranges"); s.unsearched(to.leads.Len()) {
				s.bar.waits(r, "placement is looking for a leader to move in exchange")
			}
			return
		}
	}
	counts := [...]int{s.of(from.id).leaders, s.of(to.id).leaders}
	s.transfer(newTransfer(r, kindRequest, to.id, fmt.Sprintf(
		"scatter: %v leads %d ranges of the span, %v leads %d", from.id, counts[0], to.id, counts[1])))
	s.of(from.id).leaders--
	s.of(to.id).leaders++
	if back != nil {
		s.transfer(newTransfer(back, kindRequest, from.id, fmt.Sprintf(
			"scatter: in exchange for %v", r.id())))
	}
}

// spreadReplicas plans moves between nodes whose replica counts in the span differ by two or more,
// and reports whether any do. It resumes where the last pass stopped, and runs until the round or
// its budget ends.
func (s *spanScan) spreadReplicas(of *scatterJob) (uneven bool) {
	if of.next >= len(s.ranges) {
		of.next = 0
	}
	for ; of.seen < len(s.ranges) && s.tries > 0; of.seen++ {
		r := s.ranges[of.next]
		of.next = (of.next + 1) % len(s.ranges)
		if s.c.nodes[r.leader] == nil {
			continue
		}
		var needed, moved bool
		if s.c.limitsPeers() {
			m := s.spreadShift(r)
			needed = m.r != nil
			moved = needed && s.shiftRange(m)
		} else {
			from, to := s.pair(r)
			needed = from != nil && !s.needless(r, from, to.n)
			moved = needed && s.moveReplica(r, from, to)
		}
		if !needed {
			continue
		}
		uneven = true
		s.better[r.id()] = true
		if moved {
			s.moves++
		} else {
			s.stay++
		}
	}
	if of.partly = of.seen < len(s.ranges); !of.partly {
		of.seen = 0
	}
	return uneven
}

// targets returns the nodes that may take replicas under a rule, in ascending order of how many of
// the span's replicas they hold.
func (s *spanScan) targets(u *resolvedRule) []diskNode {
	h := s.may[u]
	switch {
	case h == nil:
		h = &targetList{}
		for _, n := range s.levels.nodes {
			if n.n.mayHold() && u.Allows(n.n.labels) {
				h.nodes = append(h.nodes, n)
			}
		}
		s.may[u] = h
		s.tries -= len(s.levels.nodes)
	case h.moves == s.moves:
		return h.nodes
	}
	h.moves = s.moves
	slices.SortStableFunc(h.nodes, func(a, b diskNode) int {
		return cmp.Compare(s.of(a.n.id).replicas, s.of(b.n.id).replicas)
	})
	return h.nodes
}

// pair chooses a move for r, from the node with the most replicas of the span to the allowed node
// with the fewest. from is nil if no move helps.
func (s *spanScan) pair(r *rangeState) (from *node, to diskNode) {
	highest := 0
	for _, p := range r.desc.GetReplicas() {
		highest = max(highest, s.of(ids.NodeID(p.GetNodeId())).replicas)
	}
	for _, h := range s.targets(r.rule) {
		s.tries--
		if highest-s.of(h.n.id).replicas < 2 {
			break // the remaining targets hold at least as many
		}
		if r.desc.ReplicaOn(uint64(h.n.id)) != nil {
			continue
		}
		for _, p := range r.desc.GetReplicas() {
			n := s.c.nodes[ids.NodeID(p.GetNodeId())]
			s.tries--
			if n == nil || s.of(n.id).replicas-s.of(h.n.id).replicas < 2 ||
				!s.c.mayReplace(r, n, h.n) {
				continue
			}
			// On a tie, move a follower, because moving the leader's replica also requires a
			// leadership transfer.
			if from == nil || s.of(n.id).replicas > s.of(from.id).replicas ||
				s.of(n.id).replicas == s.of(from.id).replicas && from.id == r.leader {
				from = n
			}
		}
		if from != nil {
			return from, h
		}
	}
	return nil, diskNode{}
}

// keepsEven reports whether the given weight can move between two nodes without the byte balancer
// moving it back. This is the case if the source remains the fuller node, or if each node ends up
// either within the balancer's tolerance or no farther from the mean than before.
func (s *spanScan) keepsEven(from, to *node, weight float64) bool {
	if weight < 0 {
		from, to, weight = to, from, -weight
	}
	gives, takes := s.of(from.id).capacity, s.of(to.id).capacity
	if gives == 0 || takes == 0 {
		return true
	}
	left, held := (from.weight()-weight)/gives, (to.weight()+weight)/takes
	near := func(n *node, room, fill float64) bool {
		even := s.levels.meanFill
		return math.Abs(fill-even) <= max(s.levels.slack, math.Abs(n.weight()/room-even))
	}
	return left >= held || near(from, gives, left) && near(to, takes, held)
}

// moveReplica plans a move of r and reports whether it could. If the move would unbalance bytes, a
// replica outside the span moves the other way.
func (s *spanScan) moveReplica(r *rangeState, from *node, to diskNode) bool {
	steps, why := s.replicaSteps(r, from, to.n)
	if why != "" {
		s.bar.waits(r, why)
		return false
	}
	var back *operator
	if !s.keepsEven(from, to.n, r.weight()) {
		if back = s.exchangeReplica(r, from, to.n); back == nil {
			if s.bar.stays("nodes would hold unequal amounts of data"); s.unsearched(to.n.holds.Len()) {
				s.bar.waits(r, "placement is looking for a replica to move in exchange")
			}
			return false
		}
	}
	s.move(newOperator(r, kindRequest, fmt.Sprintf(
		"scatter: %v holds %d replicas of the span, %v holds %d", from.id, s.of(from.id).replicas,
		to.n.id, s.of(to.n.id).replicas), steps...))
	if back != nil {
		s.move(back)
	}
	s.of(from.id).replicas--
	s.of(to.n.id).replicas++
	return true
}

// replicaSteps returns the steps that move a replica of r, or the reason why it cannot move now.
func (s *spanScan) replicaSteps(r *rangeState, from, to *node) (steps []step, why string) {
	if why = s.whyNotMoving(r, s.left.moves); why != "" {
		return nil, why
	}
	switch {
	case s.c.condition(r).need != needNothing:
		return nil, "it needs another change first"
	case !s.canMoveReplica(r):
		return nil, "its leader is busy sending other snapshots"
	case s.c.now < to.sched.shunUntil || s.c.distrusts(to):
		return nil, fmt.Sprintf("replicas recently failed on %v, so it receives no new ones for now", to.id)
	case !s.c.mayReceiveForBalance(to, r.load.bytes):
		return nil, fmt.Sprintf("%v is busy receiving other snapshots", to.id)
	}
	if steps = s.c.moveSteps(r, from.id, to.id); steps == nil {
		return nil, noTransfereeReason
	}
	return steps, ""
}

// exchangeReplica offsets a move of r by planning to move a replica outside the span in the
// opposite direction.
func (s *spanScan) exchangeReplica(r *rangeState, from, to *node) (back *operator) {
	if !from.mayHold() {
		return nil
	}
	s.examine(&to.holds, maxExchangeScan, func(o *rangeState) (enough bool) {
		if s.within[o.id()] || o.id() == systemRange || o.leader == to.id ||
			!s.c.mayReplace(o, to, from) || !s.keepsEven(from, to, r.weight()-o.weight()) {
			return false
		}
		steps, why := s.replicaSteps(o, to, from)
		if why != "" {
			s.bar.waits(o, why)
		} else {
			back = newOperator(o, kindRequest, fmt.Sprintf("scatter: in exchange for %v", r.id()),
				steps...)
		}
		return back != nil
	})
	return back
}
