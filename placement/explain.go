package placement

import (
	"bytes"
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Explain describes why a range is placed where it is, and why it is or is not moving. It has no
// side effects. Errors wrap ErrUnknownRange or ErrRetry.
func (d *Driver) Explain(r *adminpb.ExplainRequest) (*adminpb.ExplainReply, error) {
	if !d.Active() {
		return nil, fmt.Errorf("%w: this node is not the placement driver", meta.ErrRetry)
	}
	c := d.cluster
	s := c.dir.byID[ids.RangeID(r.GetRangeId())]
	if r.GetRangeId() == 0 {
		c.dir.overlapped(r.GetKey(), append(bytes.Clone(r.GetKey()), 0), func(o *rangeState) bool {
			s = o
			return false
		})
	}
	switch {
	case s == nil && !d.planning:
		return nil, fmt.Errorf("%w: not all nodes have reported their ranges yet", meta.ErrRetry)
	case s == nil && r.GetRangeId() == 0:
		return nil, fmt.Errorf("%w for key %s", ErrUnknownRange, formatKey(r.GetKey()))
	case s == nil:
		return nil, fmt.Errorf("%w: r%d", ErrUnknownRange, r.GetRangeId())
	}
	c.influence()
	e := &explainer{c: c, r: s}
	e.header()
	e.replicas()
	e.leader()
	e.missing()
	e.shape()
	e.moves(d.planning)
	e.recentOperators()
	return &adminpb.ExplainReply{Range: d.cluster.info(s), Lines: e.lines}, nil
}

// explainer builds the output of Explain for one range.
type explainer struct {
	c     *cluster
	r     *rangeState
	lines []string
}

func (e *explainer) addf(format string, args ...any) {
	e.lines = append(e.lines, fmt.Sprintf(format, args...))
}

// header describes the range and its rule.
func (e *explainer) header() {
	r := e.r
	e.addf("%v holds %s: %s", r.id(), describeSpan(r.desc), formatBytes(r.load.bytes))
	e.addf("rule %s: %v", r.rule.Name, r.rule.Rule)
	if goal := e.c.current(r.rule).goal(); goal < r.rule.Replicas {
		e.addf("the cluster has only %s for this rule, so the range has %s", count(r.rule.fit, "node"),
			count(goal, "replica"))
	}
	if e.r.straddles {
		e.addf("it spans a rule boundary and will be split there")
	}
}

// describeSpan describes the keys of a range.
func describeSpan(d *metapb.RangeDescriptor) string {
	if ids.RangeID(d.GetRangeId()) == systemRange {
		return "the cluster metadata"
	}
	if kv.IsKeyspaceHead(d.GetStart()) {
		return formatKey(d.GetStart())
	}
	end := formatKey(d.GetEnd())
	if e := d.GetEnd(); len(e) == 1 && e[0] == kv.EndPrefix {
		end = "the end of the keyspace"
	}
	return fmt.Sprintf("keys from %s to %s", formatKey(d.GetStart()), end)
}

// replicas explains the location of each replica.
func (e *explainer) replicas() {
	for _, p := range e.r.desc.GetReplicas() {
		n := e.c.nodes[ids.NodeID(p.GetNodeId())]
		e.addf("%s on %v (%v): %s", describeRole(p.GetRole()), n.id, n.labels, e.whyThere(n))
		if why := e.c.describeProbation(n); why != "" && n.failures > 1 {
			e.addf("%v%s", n.id, strings.TrimPrefix(why, "it"))
		}
	}
	labels, key := e.c.labelsOf(e.r, 0), e.isolation()
	if key == "" || len(labels) < 2 {
		return
	}
	if place := rules.Majority(labels, key); place != "" {
		e.addf("%s holds a majority of the replicas: losing it makes the range unavailable", place)
		if e.c.collisions(e.r) <= e.c.current(e.r.rule).ideal {
			e.addf("the current nodes allow no better placement; a replica will move once a node elsewhere can take it (a rule with isolation would leave that replica missing until then)")
		}
	} else {
		e.addf("no %s holds a majority of the replicas", key)
	}
}

func describeRole(role metapb.ReplicaRole) string {
	switch role {
	case roleVoter:
		return "replica"
	case roleLearner:
		return "learner"
	default:
		return "replica with a pending role change"
	}
}

// whyThere explains why a replica is on n, or why it will move.
func (e *explainer) whyThere(n *node) string {
	r := e.r
	switch why := r.rule.Why(n.labels); {
	case n.gone():
		return "the node is decommissioned, so the replica counts as lost"
	case n.phase == phaseDead:
		return fmt.Sprintf("the node has been unresponsive for %s and is considered dead",
			formatDuration(e.c.silence(n)))
	case r.haltedOn(n.id) != nil && n.phase >= phaseLive:
		return e.c.describeHalted(r, n)
	case n.membership == memberDecommissioning:
		return "the node is being decommissioned, so the replica will move"
	case n.desc != nil && why != "":
		return "it must leave this node: " + why
	case n.phase < phaseLive:
		return fmt.Sprintf("the node has been unresponsive for %s; the replica is replaced after %s",
			formatDuration(e.c.silence(n)), formatDuration(e.c.deadAfter))
	case e.isolation() == "":
		return "allowed by the rule" + e.usage(n)
	default:
		return e.shares(n) + e.usage(n)
	}
}

// isolation returns the label key across which the replicas are spread.
func (e *explainer) isolation() string { return e.r.rule.Isolation(e.c.localities()) }

// shares describes which other replicas share n's failure domain.
func (e *explainer) shares(n *node) string {
	var near []string
	key := e.isolation()
	place := n.labels.Place(key)
	for _, p := range e.r.desc.GetReplicas() {
		o := e.c.nodes[ids.NodeID(p.GetNodeId())]
		if o != n && o.labels.Place(key) == place {
			near = append(near, o.id.String())
		}
	}
	switch {
	case place == "":
		return fmt.Sprintf("allowed by the rule, but the node has no %s label", key)
	case len(near) == 0:
		return fmt.Sprintf("the only replica in this %s", key)
	}
	return fmt.Sprintf("in the same %s as the replica on %s", key, strings.Join(near, ", "))
}

func (e *explainer) usage(n *node) string {
	return fmt.Sprintf("; the node holds %s in %s", formatBytes(n.load.bytes),
		count(n.holds.Len(), "replica"))
}

// leader explains the choice of leader.
func (e *explainer) leader() {
	r := e.r
	if e.c.hasNoLeader(r) {
		e.addf("it has no known leader")
		return
	}
	if r.dormant {
		e.addf("it is dormant: it has been idle, and elects a leader when a request needs one")
		return
	}
	n := e.c.nodes[r.leader]
	switch rank := r.rule.Preference(n.labels); {
	case n.sheds():
		e.addf("the leader is %v, which is %s: leadership will move", n.id, n.shedReason())
	case n.unfit:
		e.addf("the leader is %v, which has an alarm (see flotilla status): leadership will move", n.id)
	case rank < len(r.rule.Leaders):
		e.addf("the leader is %v: the rule prefers leaders on %v", n.id, r.rule.Leaders[rank])
	case len(r.rule.Leaders) > 0:
		e.addf("the leader is %v, although the rule prefers leaders on %v", n.id, r.rule.Leaders[0])
	default:
		lowest, highest := e.leaders()
		e.addf("the leader is %v, which leads %s; nodes lead between %d and %d ranges", n.id,
			count(n.leads.Len(), "range"), lowest, highest)
	}
}

// leaders returns the minimum and maximum leader count among eligible nodes.
func (e *explainer) leaders() (lowest, highest int) {
	lowest = -1
	for _, id := range e.c.order {
		if n := e.c.nodes[id]; n.mayLead() {
			if led := n.leads.Len(); lowest < 0 || led < lowest {
				lowest = led
			}
			highest = max(highest, n.leads.Len())
		}
	}
	return max(0, lowest), highest
}

// missing describes what the range lacks, and how many failures it tolerates.
func (e *explainer) missing() {
	r, h := e.r, e.c.condition(e.r)
	voters, live, are := 0, 0, "on live nodes"
	if len(r.haltedNodes()) > 0 {
		are = "live"
	}
	for _, p := range r.desc.GetReplicas() {
		n := e.c.nodes[ids.NodeID(p.GetNodeId())]
		if _, votes := votes(p.GetRole()); votes {
			voters++
			if e.c.phaseOf(r, n) >= phaseLive {
				live++
			}
		}
		if p.GetRole() == roleLearner && !slices.Contains(r.caughtUp, p.GetReplicaId()) {
			e.addf("the learner on %v has not caught up yet", n.id)
		}
		if lag := r.lagOf(p); lag > 0 {
			e.addf("the replica on %v is about %s behind", n.id, formatBytes(lag))
		} else if r.haltedOn(n.id) == nil && e.c.unresponsive(r, p) {
			e.addf("the replica on %v is not responding to its leader", n.id)
		}
	}
	switch {
	case live < voters/2+1:
		e.addf("%d of %d voters are %s: quorum is lost and the range is unavailable", live, voters, are)
	case h.tolerates == 0 && voters > 1:
		e.addf("%d of %d voters are %s: one more failure makes the range unavailable", live, voters, are)
	case voters == 1:
		e.addf("its only voter is on a live node: one failure makes the range unavailable")
	default:
		e.addf("%d of %d voters are %s: the range tolerates %s", live, voters, are,
			count(int(h.tolerates), "failure"))
	}
	if r.changing() {
		what := "it is in a joint configuration"
		if r.desc.GetMerge() != nil {
			what = describeMerge(r.desc)
		}
		e.addf("%s (for %s so far); its leader will finish this automatically", what, formatDuration(e.c.now-r.changedAt))
	}
}

// shape describes the range's recent splits and merges, and why it is not being split or merged
// now.
func (e *explainer) shape() {
	r, notified := e.r, 0
	e.c.history.shapes.newest(func(s *reshape) bool {
		ago := formatDuration(e.c.now - s.at)
		switch {
		case s.merged && s.left == r.id():
			e.addf("%s ago it absorbed %v: %s", ago, s.right, s.why)
		case !s.merged && s.left == r.id():
			e.addf("%s ago it was split at %s: %s", ago, formatKey(s.key), e.c.shapeCause(s))
		case !s.merged && bytes.Equal(s.key, r.desc.GetStart()):
			e.addf("%s ago it was split from %v: %s", ago, s.left, e.c.shapeCause(s))
		default:
			return true
		}
		notified++
		return notified < maxNamed
	})
	if r.hotBecause != "" {
		e.addf("it is hot, but a load-based split would not help: %s", r.hotBecause)
	}
	if r.reclaimable {
		e.reclaimable()
		return
	}
	if left := e.c.dir.previous(r); left != nil && e.c.sticky(r) > 0 {
		e.addf("it was split from %v manually; merging them is disabled %s", left.id(),
			e.c.describeSticky(r))
	}
	e.mergeable()
}

// mergeable explains why a small range is not merged.
func (e *explainer) mergeable() {
	c, r := e.c, e.r
	if !c.smallAndCold(r) {
		return
	}
	right := c.dir.after(r)
	switch {
	case right == nil || right.id() == systemRange:
		return
	case right.rule.Rule != r.rule.Rule:
		e.addf("it is small and cold, but its right neighbor %v follows rule %s, and ranges with different rules are never merged", right.id(), right.rule.Name)
	case c.isQuotaBound(right.desc.GetStart()):
		e.addf("it is small and cold, but a quota starts or ends between it and its right neighbor %v", right.id())
	case c.sticky(right) > 0:
		e.addf("it is small and cold, but its right neighbor %v was split off manually; merging them is disabled %s", right.id(), c.describeSticky(right))
	case !c.smallTogether(r, right):
		e.addf("it is small and cold, but merging it with its right neighbor %v would make it too large or too hot", right.id())
	case !c.stableForMerge(r) || !c.stableForMerge(right) || r.mergeAt > c.now:
		e.addf("it is small and cold, and will be merged with %v once both have stayed that way for %s",
			right.id(), formatDuration(c.mergeAfter))
	case c.unmergeable(r, right) != "":
		e.addf("it is small and cold, but cannot be merged with %v: %s", right.id(),
			c.unmergeable(r, right))
	}
}

// moves describes the range's running operator, or explains why no operator is running.
func (e *explainer) moves(planning bool) {
	c, r := e.c, e.r
	if op := c.opByRange[r.id()]; op != nil {
		at := "all steps are done"
		if op.at < len(op.steps) {
			s := op.steps[op.at]
			at = s.String()
			if of := op.rangeOf(c, s); of != nil && s.deferReason(c, of) != "" {
				at += ", which is waiting because " + s.deferReason(c, of)
			}
		}
		e.addf("operator %d (%v) has been running for %s: %s; current step: %s", op.id, op.kind,
			formatDuration(c.now-op.created), op.reason, at)
		return
	}
	if why := c.whyNotMoving(r, planning); why != "" {
		e.addf("not moving: %s", why)
		return
	}
	if why := e.stays(); why != "" {
		e.addf("not moving: the range is healthy; %s", why)
		return
	}
	e.addf("not moving: the range is healthy, and nodes hold between %s and %s",
		formatBytes(e.bytes(false)), formatBytes(e.bytes(true)))
}

// bytes returns the maximum or minimum data size among nodes that may receive replicas.
func (e *explainer) bytes(highest bool) (bytes int64) {
	bytes = -1
	for _, id := range e.c.order {
		n := e.c.nodes[id]
		if n.mayHold() && (bytes < 0 || highest == (n.load.bytes > bytes)) {
			bytes = n.load.bytes
		}
	}
	return max(0, bytes)
}

// recentOperators lists the range's most recent finished operators.
func (e *explainer) recentOperators() {
	notified := 0
	e.c.history.ended.newest(func(o *ended) bool {
		if !o.op.holds(e.r.id()) {
			return true
		}
		line := fmt.Sprintf("%s ago: %v, %v: %s", formatDuration(e.c.now-o.at), o.op.kind, o.outcome,
			o.op.reason)
		if o.err != "" {
			line += " (" + o.err + ")"
		}
		e.addf("%s", line)
		notified++
		return notified < maxNamed
	})
}

// whyNotMoving returns what prevents a change to r, or "" if nothing does.
func (c *cluster) whyNotMoving(r *rangeState, planning bool) string {
	h := c.condition(r)
	switch {
	case !planning:
		return "the new placement driver is waiting for all nodes to report"
	case c.settings.GetPaused():
		return "placement is paused by " + c.settings.GetPausedBy()
	case h.leaderless:
		return "it has no leader to carry out the move"
	case r.changing():
		return "a configuration change or merge is in progress"
	case c.backingOff(r):
		return c.backoffReason(r)
	case h.need == needNothing && r.cooldownUntil > c.now:
		return fmt.Sprintf("it moved recently and can move again in %s",
			formatDuration(r.cooldownUntil-c.now))
	case h.need == needNothing && h.halted:
		return fmt.Sprintf("a halted replica is replaced only after %s", formatDuration(c.deadAfter))
	case h.need == needNothing && h.under:
		return fmt.Sprintf("a replica on an unresponsive node is replaced only after %s", formatDuration(c.deadAfter))
	case h.need == needNothing:
		return ""
	}
	s := c.summarize(r)
	switch p := check(c, r); {
	case p.op != nil:
		return "it is about to move: " + p.op.reason
	case p.why != "":
		return p.why
	case p.paced:
		return "the nodes involved are busy with other snapshots"
	case s.candidates == 0 && h.need != needCleanup:
		why := "no other node can take a replica: " + c.whyNoTarget(r)
		if on := r.haltedNodes(); len(on) > 0 {
			why += fmt.Sprintf("; restart %s to recover the halted replica, or add a node",
				names(on))
		}
		return why
	case len(s.voters) < r.rule.Replicas && s.waiting == 0:
		return "one more replica would make the count even, which adds no fault tolerance"
	case h.need == needRule:
		return "no better node is available for any replica" + c.describeDistrust()
	}
	return "it is waiting for nodes that are unresponsive or starting"
}

// backoffReason describes r's remaining backoff and the failure that caused it.
func (c *cluster) backoffReason(r *rangeState) string {
	why := fmt.Sprintf("placement will retry in %s, after %s", formatDuration(r.cooldownUntil-c.now),
		count(int(r.failures), "failure"))
	if last := c.lastFailure(r.id()); last != nil {
		why += "; last error: " + last.err
	}
	return why
}

// whyNoTarget explains for each node why it cannot take a replica of r.
func (c *cluster) whyNoTarget(r *rangeState) string {
	var all []string
	for _, id := range c.order {
		n := c.nodes[id]
		if n.desc == nil || n.gone() || r.desc.ReplicaOn(uint64(id)) != nil {
			continue
		}
		why := cmp.Or(r.rule.Why(n.labels), n.whyNoReplicas(), c.whyBarred(r, n))
		if len(all) == maxNamed {
			return strings.Join(all, "; ") + "; and others"
		}
		all = append(all, fmt.Sprintf("%v: %s", id, why))
	}
	if len(all) == 0 {
		return "every node already has one"
	}
	return strings.Join(all, "; ")
}

func (c *cluster) lastFailure(id ids.RangeID) (last *ended) {
	c.history.ended.newest(func(e *ended) bool {
		if e.op.holds(id) && e.outcome == failed {
			last = e
		}
		return last == nil
	})
	return last
}

// stays explains why no replica is moving even though other nodes hold less data. It returns "" if
// the nodes are balanced.
func (e *explainer) stays() string {
	if e.c.limitsPeers() && e.r.rule.peers.strays(e.r.home) {
		return "it gives one of its nodes too many peers, and will move when that leaves the nodes balanced: only a few ranges move at a time"
	}
	l := newByteBalancer(&pass{c: e.c})
	return cmp.Or(e.waits(l), e.kept(l))
}

// waits explains why a replica that could move to an emptier node has not moved yet, or returns ""
// if there is no such replica. If several moves are possible, it prefers one that is not blocked.
func (e *explainer) waits(l *byteBalancer) (why string) {
	for _, from := range l.nodes {
		if e.r.desc.ReplicaOn(uint64(from.n.id)) == nil {
			continue
		}
		for _, to := range l.nodes {
			if !to.n.mayHold() || !l.helps(from, to) || !e.c.mayReplace(e.r, from.n, to.n) {
				continue
			}
			hindered := e.blocker(l, from, to)
			if hindered != "" && why != "" {
				continue
			}
			why = fmt.Sprintf("%v holds %s and %v holds %s, so the replica could move there, %s", from.n.id,
				formatBytes(from.n.load.bytes), to.n.id, formatBytes(to.n.load.bytes),
				cmp.Or(hindered, "and will do so later: only a few replicas move at a time, largest first"))
			if hindered == "" {
				return why
			}
		}
	}
	return why
}

// blocker returns what currently prevents a move between two nodes, or "".
func (e *explainer) blocker(l *byteBalancer, from, to diskNode) string {
	switch l.obstacle(e.r, from, to) {
	case tooLarge:
		return fmt.Sprintf("but it is so large that %v would then hold more", to.n.id)
	case negligible:
		return "but so small a difference is not worth a move"
	case tooSmall:
		return "but it is too small to reduce the difference"
	case targetBusy:
		if e.c.now < to.n.sched.shunUntil || e.c.distrusts(to.n) {
			return fmt.Sprintf("but replicas recently failed on %v, so it receives no new ones for now", to.n.id)
		}
		return fmt.Sprintf("once %v has finished receiving other snapshots", to.n.id)
	case targetWrites:
		return fmt.Sprintf("but %v would then receive too many writes", to.n.id)
	case runsDriver:
		return "but the system range is not rebalanced"
	}
	cost := e.c.replacementCost(e.r, from.n, to.n)
	switch leader := e.c.nodes[e.r.leader]; {
	case cost.excess > 0 && !l.worth(e.r, l.gap(e.r, from.n, to.n), cost):
		return "but a node would then have too many peers"
	case !e.c.maySendForBalance(leader):
		return fmt.Sprintf("once its leader %v has finished sending other snapshots", leader.id)
	case e.c.moveSteps(e.r, from.n.id, to.n.id) == nil:
		return "but " + noTransfereeReason
	}
	return ""
}

// kept explains why the rule keeps a replica on an overfull node, or returns "" if no replica is on
// such a node. REQUIRES: waits returned "".
func (e *explainer) kept(l *byteBalancer) string {
	for _, from := range l.nodes {
		p := e.r.desc.ReplicaOn(uint64(from.n.id))
		if p == nil || p.GetRole() != roleVoter || from.fill() <= l.meanFill+l.slack {
			continue
		}
		if why := e.keeps(l, from); why != "" {
			return fmt.Sprintf("%v holds %s and its fair share is %s, but %s", from.n.id,
				formatBytes(from.n.load.bytes), formatBytes(int64(l.meanFill*from.capacity)), why)
		}
	}
	return ""
}

// keeps explains why no emptier node can take the replica, or returns "" if no node is emptier.
func (e *explainer) keeps(l *byteBalancer, from diskNode) string {
	emptier, alone := 0, true
	key := e.isolation()
	place := from.n.labels.Place(key)
	for _, to := range l.nodes {
		alone = alone && (to.n == from.n || !e.r.rule.Allows(to.n.labels) ||
			to.n.labels.Place(key) != place)
		if to.n.mayHold() && l.helps(from, to) && e.r.desc.ReplicaOn(uint64(to.n.id)) == nil {
			emptier++
		}
	}
	switch {
	case emptier == 0:
		return ""
	case key != "" && place != "" && alone:
		return fmt.Sprintf("it is the only node in %s, and replicas are spread by %s",
			place, key)
	}
	return fmt.Sprintf("rule %s prefers this node over all nodes that hold less data", e.r.rule.Name)
}
