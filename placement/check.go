package placement

import (
	"cmp"
	"fmt"
	"math"
	"math/bits"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

// replicaSummary classifies the replicas of one range for the checkers.
type replicaSummary struct {
	voters, dead, learners []ids.NodeID
	leaving                []ids.NodeID // voters on decommissioning nodes
	misplaced              []ids.NodeID // voters on nodes that the rule excludes
	useless                []ids.NodeID // learners that can never become voters
	candidates             int          // nodes that may become voters
	waiting                int          // nodes that may soon become candidates
	useDraining            bool         // the candidates include draining nodes
}

func (c *cluster) summarize(r *rangeState) replicaSummary {
	var s replicaSummary
	for _, p := range r.desc.GetReplicas() {
		id := ids.NodeID(p.GetNodeId())
		n := c.nodes[id]
		switch {
		case p.GetRole() == roleLearner:
			s.learners = append(s.learners, id)
			if r.haltedOn(id) != nil || n.membership >= memberDecommissioning ||
				n.desc != nil && !r.rule.Allows(n.labels) {
				s.useless = append(s.useless, id)
			}
			continue
		case c.phaseOf(r, n) == phaseDead:
			s.dead = append(s.dead, id)
		case n.membership == memberDecommissioning:
			s.leaving = append(s.leaving, id)
		case n.desc != nil && !r.rule.Allows(n.labels):
			s.misplaced = append(s.misplaced, id)
		}
		s.voters = append(s.voters, id)
	}
	var able, lending vacancies
	for _, id := range c.order {
		n := c.nodes[id]
		switch {
		case n.desc == nil || n.phase == phaseDead || n.membership >= memberDecommissioning ||
			!r.rule.Allows(n.labels) || slices.Contains(s.voters, id):
		case n.canVote(r):
			able.add(r.rule.Rule, n)
		case n.canFallBack(r):
			lending.add(r.rule.Rule, n)
		case n.away():
			s.waiting++
		}
	}
	s.candidates = c.placeable(r, able)
	// A draining node receives a replica only if the range would otherwise be under-replicated.
	// Draining does not guarantee that the node will be stopped, and while it runs, its replica is
	// as useful as any other.
	few := len(s.voters)+s.candidates < r.rule.Replicas || len(s.dead) > 0 && s.candidates == 0
	if few && lending.count > 0 && (s.waiting == 0 || c.condition(r).tolerates == 0) {
		s.candidates, s.useDraining = c.placeable(r, able, lending), true
	}
	return s
}

// vacancies counts the nodes that may receive a replica. If the rule requires isolation, it also
// counts them per failure domain.
type vacancies struct {
	count int
	in    map[string]int
}

func (v *vacancies) add(rule *rules.Rule, n *node) {
	v.count++
	if rule.Isolate == "" {
		return
	}
	if v.in == nil {
		v.in = make(map[string]int)
	}
	v.in[n.labels.Place(rule.Isolate)]++
}

// placeable returns how many more replicas of r fit on the vacant nodes, given r's existing voters
// that are not dead.
func (c *cluster) placeable(r *rangeState, all ...vacancies) (count int) {
	for _, v := range all {
		count += v.count
	}
	key := r.rule.Isolate
	if key == "" {
		return count
	}
	room, held := make(map[string]int), make(map[string]int)
	for _, v := range all {
		for place, n := range v.in { // order-free: sums
			room[place] += n
		}
	}
	for _, p := range r.desc.GetReplicas() {
		n := c.nodes[ids.NodeID(p.GetNodeId())]
		if before, after := votes(p.GetRole()); (before || after) && c.phaseOf(r, n) != phaseDead {
			held[n.labels.Place(key)]++
		}
	}
	count = 0
	for place, n := range room { // order-free: a sum
		count += max(0, min(n, r.rule.PerPlace()-held[place]))
	}
	return count
}

// canVote reports whether n may become a voter of r: it can receive a replica, or already has a
// learner that has not halted.
func (n *node) canVote(r *rangeState) bool {
	here := r.desc.ReplicaOn(uint64(n.id)) != nil
	return r.haltedOn(n.id) == nil &&
		(n.mayHold() || here && n.phase >= phaseLive && n.membership == memberActive)
}

// canFallBack reports whether the draining node n could become a voter of r as a last resort.
func (n *node) canFallBack(r *rangeState) bool {
	return n.membership == memberDraining && n.phase >= phaseLive && !n.stopping &&
		r.haltedOn(n.id) == nil &&
		(r.desc.ReplicaOn(uint64(n.id)) != nil ||
			n.desc != nil && n.full && !n.readOnly && !n.lowDisk)
}

// away reports whether n is temporarily unable to receive replicas: it is unresponsive, starting or
// stopping.
func (n *node) away() bool {
	return n.desc != nil && n.phase > phaseDead && n.membership < memberDecommissioning &&
		(n.phase < phaseLive || !n.full || n.stopping)
}

// plan is the result of a checker.
type plan struct {
	op *operator
	// paced means that the change must wait because the nodes involved are at their limit of
	// concurrent snapshots. The next Step retries.
	paced bool
	// why describes any other reason that no operator can start. No event fires when such an
	// obstacle clears, so the check is retried on a timer.
	why string
	// lasting means that many ranges may have that obstacle for hours, so retries must be rare.
	lasting bool
	// wholeSet means that no range of the same replica set can be changed until a node changes.
	wholeSet bool
}

// check returns the next change that r needs, if one can start now. It is a pure function of the
// range and its nodes, so it also completes or reverts the half-finished work of any operator,
// including those of an earlier driver.
func check(c *cluster, r *rangeState) plan {
	if c.hasNoLeader(r) || r.changing() {
		return plan{wholeSet: true}
	}
	if c.backingOff(r) {
		return c.rollBack(r)
	}
	return c.nextChange(r)
}

// rollBack removes a learner that a failed operator left on an unresponsive node. This bypasses the
// backoff, which can grow to minutes, because the learner blocks merges and leadership transfers.
func (c *cluster) rollBack(r *rangeState) plan {
	learner := r.desc.ReplicaOn(uint64(r.avoid))
	if learner == nil || learner.GetRole() != roleLearner || c.node(r.avoid).phase >= phaseLive {
		return plan{}
	}
	// An under-replicated range may still need the learner when its node returns.
	if p := c.nextChange(r); p.op != nil && p.op.steps[0].kind == removeLearner {
		return p
	}
	return plan{}
}

// nextChange implements check for a range that has a leader and no change in progress. The choice
// of a case must use only those properties of r that setKey encodes.
func (c *cluster) nextChange(r *rangeState) plan {
	s := c.summarize(r)
	replicas := r.rule.Replicas
	want := oddFloor(min(replicas, len(s.voters)+s.candidates))
	even := len(s.voters)%2 == 0
	switch {
	case len(s.voters) < want:
		return grow(c, r, s, want)
	case len(s.voters) > replicas, even && len(s.voters) > want && s.waiting == 0:
		return shrink(c, r, s, want)
	case len(s.dead) > 0 && s.candidates > 0:
		return replace(c, r, s)
	case len(s.dead) == 0 && len(s.leaving) > 0 && s.candidates > 0:
		return evacuate(c, r, s)
	case len(s.dead) == 0 && len(s.misplaced) > 0 && s.candidates > 0:
		return expel(c, r, s)
	case len(s.useless) > 0:
		return plan{op: removeLearners(r, s.useless)}
	case len(s.learners) > 0:
		if (len(s.dead) > 0 || len(s.voters) < replicas) && s.waiting > 0 {
			// Keep the learners: they may be needed once an unavailable node returns.
			return plan{wholeSet: true}
		}
		return plan{op: removeLearners(r, s.learners)}
	case r.straddles:
		return plan{op: splitAtRule(c, r)}
	case len(s.dead) == 0 && c.collisions(r) > c.current(r.rule).ideal:
		return spread(c, r, s)
	}
	return plan{wholeSet: true}
}

// backingOff reports whether r is in backoff after a failed operator.
func (c *cluster) backingOff(r *rangeState) bool {
	return r.failures > 0 && r.cooldownUntil > c.now
}

// splitAtRule splits a range at the boundary of a rule or a quota. It bisects, so that later splits
// run in parallel.
func splitAtRule(c *cluster, r *rangeState) *operator {
	if r.id() == systemRange {
		return nil
	}
	if bounds := c.quotaBoundsIn(r.desc); len(bounds) > 0 {
		return splitAtQuota(r, bounds[len(bounds)/2])
	}
	bounds := c.ruleSet.Bounds(r.desc.GetStart(), r.desc.GetEnd())
	if len(bounds) == 0 {
		return nil
	}
	at := bounds[len(bounds)/2]
	return newOperator(r, kindSplit, fmt.Sprintf("rule %s starts at %s",
		c.ruleSet.Of(at).Name, formatKey(at)), step{kind: split, key: at})
}

// labelsOf returns the localities of r's voters, skipping the given node unless it is 0.
func (c *cluster) labelsOf(r *rangeState, except ids.NodeID) []rules.Labels {
	var all []rules.Labels
	for _, p := range r.desc.GetReplicas() {
		id := ids.NodeID(p.GetNodeId())
		before, after := votes(p.GetRole())
		if n := c.nodes[id]; id != except && n != nil && (before || after) {
			all = append(all, n.labels)
		}
	}
	return all
}

// labelsAt returns the localities of nodes after removing one and adding another. Either may be 0.
func (c *cluster) labelsAt(nodes []ids.NodeID, without, with ids.NodeID) []rules.Labels {
	var all []rules.Labels
	for _, id := range nodes {
		if id != without {
			all = append(all, c.node(id).labels)
		}
	}
	if with != 0 {
		all = append(all, c.node(with).labels)
	}
	return all
}

// collisions returns the collision score of r's voters; see rules.Rule.Collisions.
func (c *cluster) collisions(r *rangeState) int { return r.rule.Collisions(c.labelsOf(r, 0)) }

// targetQuery describes a search for the best node for a new voter.
type targetQuery struct {
	r      *rangeState
	others []rules.Labels // localities of the other voters
	taken  []ids.NodeID   // excluded nodes
	// If below is nonzero, a node qualifies only if it adds less than this to the collision score
	// and no replica has halted on it recently.
	below       int
	useDraining bool // consider draining nodes too
	// canWait is set if the range is not at risk. The search then returns no node if a better one
	// is temporarily unavailable, unless the best available node adds at most accepts to the
	// collision score.
	canWait bool
	accepts int
	from    *node // whose voter is replaced, if any
	// sparesRoom excludes nodes that would have too little space left for writes.
	sparesRoom bool
}

// findTarget returns the best node for a new voter, or nil. paced means that a suitable node exists
// but is at its snapshot limit. Nodes are ranked by diversity, then by whether they already have a
// learner, then by disk usage, which counts for more if the move adds peers. Even a
// repair waits for a node at its snapshot limit if that node gives better diversity: the wait lasts
// only one snapshot, whereas two replicas placed in one zone stay there until one is moved again.
func (c *cluster) findTarget(w targetQuery) (best *node, paced bool) {
	var bestScore, pacedScore score
	nearest := math.MaxInt // lowest added collision score among temporarily unavailable nodes
	bytes := w.r.load.bytes
	limited := c.nodes[w.r.leader] == nil || !c.maySend(c.nodes[w.r.leader])
	for _, id := range c.order {
		n := c.nodes[id]
		if n.desc == nil || slices.Contains(w.taken, id) || !w.r.rule.Allows(n.labels) ||
			w.r.rule.Bars(w.others, n.labels) || w.sparesRoom && !n.keepsWriteRoom(w.r) {
			continue
		}
		lends := w.useDraining && n.canFallBack(w.r)
		if !n.canVote(w.r) && !lends {
			if w.canWait && n.away() && n.membership == memberActive {
				nearest = min(nearest, w.r.rule.Adds(w.others, n.labels))
			}
			continue
		}
		s := score{canWait: w.canWait, avoided: id == w.r.avoid || c.now < n.sched.shunUntil,
			draining: lends, near: w.r.rule.Adds(w.others, n.labels), distrusted: c.distrusts(n),
			fresh: w.r.desc.ReplicaOn(uint64(id)) == nil, replicas: n.replicas()}
		s.fill = n.fill()
		if !limited && (best == nil || s.near <= bestScore.near) {
			s.fill *= 1 + bytesPercent*c.replacementCost(w.r, w.from, n).price()
		}
		switch {
		case w.below > 0 && (s.near >= w.below || s.distrusted):
		case s.fresh && (limited || !c.mayReceive(n, bytes)):
			if !paced || s.less(pacedScore) {
				paced, pacedScore = true, s
			}
		case best == nil || s.less(bestScore):
			best, bestScore = n, s
		}
	}
	switch {
	case best == nil:
		return nil, paced
	case paced && pacedScore.near < bestScore.near,
		// A range that is not at risk also waits if its replica would otherwise move twice.
		paced && w.canWait && pacedScore.less(bestScore) &&
			pacedScore.fill*(1+2*bytesPercent) < bestScore.fill:
		return nil, true
	case bestScore.near > max(nearest, w.accepts):
		return nil, false
	}
	return best, false
}

// score ranks a node as the target for a replica. Ties go to the lowest node ID.
type score struct {
	canWait    bool // copied from targetQuery, so the same in all scores being compared
	avoided    bool // the last move to this node failed
	draining   bool
	near       int
	distrusted bool // replicas halted there recently
	fresh      bool // has no learner of the range yet
	fill       float64
	replicas   int
}

func (s score) less(o score) bool {
	switch {
	case s.avoided != o.avoided && !s.canWait:
		return o.avoided
	case s.draining != o.draining:
		return o.draining
	case s.near != o.near:
		return s.near < o.near
	case s.avoided != o.avoided:
		return o.avoided
	case s.distrusted != o.distrusted:
		return o.distrusted
	case s.fresh != o.fresh:
		return o.fresh
	case s.fill != o.fill:
		return s.fill < o.fill
	default:
		return s.replicas < o.replicas
	}
}

// spread moves one replica to a node that improves diversity, if there is one. Each move lowers the
// range's collision score, so the process terminates.
func spread(c *cluster, r *rangeState, s replicaSummary) plan {
	var from ids.NodeID
	var to *node
	bestGain, paced := 0, false
	for _, id := range s.voters {
		others := c.labelsOf(r, id)
		now := r.rule.Adds(others, c.nodes[id].labels)
		n, wait := c.findTarget(targetQuery{r: r, others: others, taken: s.voters, below: now,
			from: c.nodes[id], sparesRoom: c.wideOutage()})
		paced = paced || wait
		if now == 0 || n == nil {
			continue
		}
		gain := now - r.rule.Adds(others, n.labels)
		// On a tie, move a follower, because moving the leader's replica also requires a leadership
		// transfer.
		if gain > bestGain || gain == bestGain && from == r.leader {
			from, to, bestGain = id, n, gain
		}
	}
	if to == nil {
		return plan{paced: paced}
	}
	steps := c.moveSteps(r, from, to.id)
	if steps == nil {
		return plan{why: noTransfereeReason}
	}
	return plan{op: newOperator(r, kindRule, fmt.Sprintf("the replica on %v shares a failure domain with another; %v (%v) improves diversity", from, to.id, to.labels), steps...)}
}

// noTransfereeReason explains why the leader's replica cannot move.
const noTransfereeReason = "no other voter can take over leadership right now"

// moveSteps returns the steps that move a voter between two nodes, or nil if no other voter can
// take over leadership. One joint change swaps the voters, so the voter count is never even and no
// failure domain temporarily gains a voter. A leader transfers leadership before its replica moves.
func (c *cluster) moveSteps(r *rangeState, from, to ids.NodeID) []step {
	steps := []step{{kind: addLearner, node: to}, {kind: catchUp, node: to}}
	if r.leader != from {
		return append(steps, step{kind: swap, node: to, from: from},
			step{kind: removeLearner, node: from})
	}
	if transferee := c.transferee(r, from); transferee != nil {
		return append(steps, step{kind: transferLeader, node: transferee.id},
			step{kind: swap, node: to, from: from}, step{kind: removeLearner, node: from})
	}
	if voters(r) > 1 || !c.nodes[to].mayLead() {
		return nil
	}
	// Moving the only replica briefly requires two voters.
	return append(steps, step{kind: promote, node: to}, step{kind: transferLeader, node: to},
		step{kind: demote, node: from}, step{kind: removeLearner, node: from})
}

// voters counts the voters of a range that is not changing.
func voters(r *rangeState) (count int) {
	for _, p := range r.desc.GetReplicas() {
		if p.GetRole() == roleVoter {
			count++
		}
	}
	return count
}

// stuckAfter is how long a joint configuration or merge may last before Status reports it.
const stuckAfter = time.Minute

// emptyReplicaBytes is the nominal size of an empty replica, so that empty replicas are balanced
// too.
const emptyReplicaBytes = 64 << 10

// fill returns the fraction of n's disk that its replicas use, assuming 1 TiB if the size is
// unknown.
func (n *node) fill() float64 {
	const usual = 1 << 40
	disk := float64(n.disk)
	if disk == 0 {
		disk = usual
	}
	return (float64(n.projectedLoad().bytes) + float64(n.replicas())*emptyReplicaBytes) / disk
}

// grow adds voters until the range has the wanted number. All learners catch up before the first is
// promoted, to minimize the time spent with an even number of voters.
func grow(c *cluster, r *rangeState, s replicaSummary, want int) plan {
	others, taken := c.labelsOf(r, 0), slices.Clone(s.voters)
	var chosen []ids.NodeID
	for len(s.voters)+len(chosen) < want {
		// With three voters the range is not at risk; see targetQuery.canWait.
		n, paced := c.findTarget(targetQuery{r: r, others: others, taken: taken,
			useDraining: s.useDraining, canWait: len(s.voters) >= 3})
		if n == nil {
			return plan{paced: paced}
		}
		chosen, taken = append(chosen, n.id), append(taken, n.id)
		others = append(others, n.labels)
	}
	var steps []step
	for _, kind := range []stepKind{addLearner, catchUp, promote} {
		for _, n := range chosen {
			steps = append(steps, step{kind: kind, node: n})
		}
	}
	return plan{op: newOperator(r, kindRepair, fmt.Sprintf("only %d of %d voters, adding %s",
		len(s.voters), r.rule.Replicas, names(chosen)), steps...)}
}

// replace moves a dead replica to a live node.
func replace(c *cluster, r *rangeState, s replicaSummary) plan {
	dead := s.dead[0]
	n := c.nodes[dead]
	why := fmt.Sprintf("%v has been unresponsive for %s; its replica", dead, formatDuration(c.silence(n)))
	if n.gone() {
		why = fmt.Sprintf("%v is decommissioned; its replica", dead)
	} else if h := r.haltedOn(dead); h != nil && n.phase > phaseDead {
		why = fmt.Sprintf("the replica on %v has been halted for %s; it", dead, formatDuration(c.now-h.since))
	}
	return c.move(r, s, dead, kindRepair, why)
}

// evacuate moves a replica off a decommissioning node, followers first.
func evacuate(c *cluster, r *rangeState, s replicaSummary) plan {
	from := preferFollower(s.leaving, r.leader)
	return c.move(r, s, from, kindDecommission, fmt.Sprintf("%v is being decommissioned; its replica", from))
}

// expel moves a replica off a node that the rule excludes.
func expel(c *cluster, r *rangeState, s replicaSummary) plan {
	from := preferFollower(s.misplaced, r.leader)
	return c.move(r, s, from, kindRule, r.rule.Why(c.nodes[from].labels)+
		fmt.Sprintf(" (%v); its replica", from))
}

// preferFollower returns the first node other than the leader, or the leader if there is no other.
func preferFollower(all []ids.NodeID, leader ids.NodeID) ids.NodeID {
	if all[0] == leader && len(all) > 1 {
		return all[1]
	}
	return all[0]
}

// move plans to move r's replica from the given node to the best target. " moves to <node>" is
// appended to why to form the operator's reason. All moves except repairs may wait for temporarily
// unavailable nodes.
func (c *cluster) move(r *rangeState, s replicaSummary, from ids.NodeID, k kind, why string) plan {
	others := c.labelsOf(r, from)
	q := targetQuery{r: r, others: others, taken: s.voters, from: c.nodes[from],
		useDraining: s.useDraining,
		sparesRoom:  k == kindRepair && r.id() != systemRange && c.wideOutage(),
		canWait:     k != kindRepair, accepts: r.rule.Adds(others, c.nodes[from].labels)}
	to, paced := c.findTarget(q)
	if to == nil && !paced && q.sparesRoom {
		return plan{lasting: true, why: "many nodes are down, and the others keep their remaining space for writes; bring those nodes back, add nodes, or decommission them"}
	} else if to == nil {
		return plan{paced: paced}
	}
	steps := c.moveSteps(r, from, to.id)
	if steps == nil {
		return plan{why: noTransfereeReason}
	}
	op := newOperator(r, k, fmt.Sprintf("%s moves to %v", why, to.id), steps...)
	op.blame = from
	return plan{op: op}
}

// wideOutage reports whether a tenth of the nodes, and at least two, are down, as when a zone is
// lost. All their data may not fit on the others, and a full cluster would refuse writes until they
// return.
func (c *cluster) wideOutage() bool {
	down := 0
	for _, n := range c.nodes { // order-free: a count
		if n.phase < phaseLive && n.membership < memberDecommissioning && !n.displaced {
			down++
		}
	}
	const share = 10
	return down > 1 && down*share >= c.registered
}

func removeLearners(r *rangeState, learners []ids.NodeID) *operator {
	var steps []step
	for _, n := range learners {
		steps = append(steps, step{kind: removeLearner, node: n})
	}
	return newOperator(r, kindRepair, fmt.Sprintf("the learners on %s are no longer needed",
		names(learners)), steps...)
}

// shrink reduces the number of voters to want, either because there are too many or because the
// count is even and no voter can be added. It transfers leadership first if the leader's replica is
// to be removed.
func shrink(c *cluster, r *rangeState, s replicaSummary, want int) plan {
	stay := c.votersToKeep(r, s.voters, want)
	leave := without(s.voters, stay...)
	// Remove unresponsive voters first, since they do not contribute to quorum.
	slices.SortStableFunc(leave, func(a, b ids.NodeID) int {
		return cmp.Or(cmp.Compare(min(c.phaseOf(r, c.nodes[a]), phaseLive),
			min(c.phaseOf(r, c.nodes[b]), phaseLive)), cmp.Compare(b, a))
	})
	if want >= 3 && c.weakens(r, s.voters, without(s.voters, leave[0])) {
		return plan{why: fmt.Sprintf("%d of %d replicas are surplus, but a replica that must stay is not responding; none is removed until it responds or is declared dead",
			len(leave), len(s.voters))}
	}
	var steps []step
	if !slices.Contains(stay, r.leader) {
		transferee := c.transfereeAmong(r, stay)
		if transferee == nil {
			return plan{why: noTransfereeReason}
		}
		steps = append(steps, step{kind: transferLeader, node: transferee.id})
	}
	for _, kind := range []stepKind{demote, removeLearner} {
		for _, n := range leave {
			steps = append(steps, step{kind: kind, node: n})
		}
	}
	reason := fmt.Sprintf("%d voters, one too many: removing %s", len(s.voters), names(leave))
	if len(leave) > 1 {
		reason = fmt.Sprintf("%d voters, %d too many: removing %s", len(s.voters), len(leave),
			names(leave))
	}
	return plan{op: newOperator(r, kindRepair, reason, steps...)}
}

// without returns a copy of all with the given nodes removed.
func without(all []ids.NodeID, some ...ids.NodeID) []ids.NodeID {
	return slices.DeleteFunc(slices.Clone(all), func(n ids.NodeID) bool {
		return slices.Contains(some, n)
	})
}

// transfereeAmong returns the best next leader for r among the given nodes, or nil.
func (c *cluster) transfereeAmong(r *rangeState, some []ids.NodeID) (best *node) {
	for _, id := range some {
		n := c.nodes[id]
		if !c.canLead(r, n) {
			continue
		}
		if best == nil || cmp.Or(cmp.Compare(r.rank(n), r.rank(best)),
			cmp.Compare(n.leaders(), best.leaders())) < 0 {
			best = n
		}
	}
	return best
}

// keepCost is the cost of keeping a set of voters. Its fields are in order of importance.
type keepCost struct {
	majority  int // 1 if the rule requires isolation but one failure domain would hold a majority
	dead      int
	near      int // collision score, but no lower than the ideal; fixing any excess takes a move
	misplaced int // each such voter must be moved later
	leaves    int // each such voter must be moved later
	lead      int // 1 if the leader is removed, which costs a transfer
	silent    int // unresponsive voters; less costly than misplaced ones, since they may return
	nearer    int // actual collision score, used to break ties
	draining  int
	fill      float64
	replicas  int
}

func (a keepCost) compare(b keepCost) int {
	return cmp.Or(cmp.Compare(a.majority, b.majority), cmp.Compare(a.dead, b.dead),
		cmp.Compare(a.near, b.near), cmp.Compare(a.misplaced, b.misplaced),
		cmp.Compare(a.leaves, b.leaves),
		cmp.Compare(a.lead, b.lead), cmp.Compare(a.silent, b.silent),
		cmp.Compare(a.nearer, b.nearer), cmp.Compare(a.draining, b.draining),
		cmp.Compare(a.fill, b.fill), cmp.Compare(a.replicas, b.replicas))
}

// votersToKeep chooses which voters of r to keep. It compares all subsets, because a greedy choice
// can miss the best one; there are at most 14 voters (7 and their replacements). Ties go to the
// lower node IDs.
func (c *cluster) votersToKeep(r *rangeState, voters []ids.NodeID, want int) []ids.NodeID {
	all := slices.Sorted(slices.Values(voters))
	all = all[:min(len(all), maxVoters)]
	ideal := 0
	if u := c.current(r.rule); want == u.Replicas && u.ideal != math.MaxInt {
		ideal = u.ideal
	}
	var best []ids.NodeID
	var lowest keepCost
	for set := range uint32(1) << len(all) {
		if bits.OnesCount32(set) != want {
			continue
		}
		var some []ids.NodeID
		for i, id := range all {
			if set>>i&1 == 1 {
				some = append(some, id)
			}
		}
		if is := c.keepCostOf(r, some, ideal); best == nil || is.compare(lowest) < 0 {
			best, lowest = some, is
		}
	}
	return best
}

func (c *cluster) keepCostOf(r *rangeState, some []ids.NodeID, ideal int) keepCost {
	var s keepCost
	var at []rules.Labels
	for _, id := range some {
		n := c.nodes[id]
		at = append(at, n.labels)
		is := c.phaseOf(r, n)
		s.dead += boolToInt(is == phaseDead)
		s.silent += boolToInt(is < phaseLive)
		s.misplaced += boolToInt(n.desc != nil && !r.rule.Allows(n.labels))
		s.leaves += boolToInt(n.membership >= memberDecommissioning)
		s.draining += boolToInt(n.membership == memberDraining)
		s.fill += n.fill()
		s.replicas += n.replicas()
	}
	s.lead = boolToInt(!slices.Contains(some, r.leader))
	s.nearer = r.rule.Collisions(at)
	if key := r.rule.Isolate; key != "" && len(at) > 1 {
		s.majority = boolToInt(rules.Majority(at, key) != "")
	}
	s.near = max(s.nearer, ideal)
	return s
}

func boolToInt(so bool) int {
	if so {
		return 1
	}
	return 0
}
