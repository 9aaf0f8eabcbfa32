package placement

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Leader counts are balanced when every node is within the slack of the mean: one leader or 5%,
// whichever is larger. A transfer requires that the source or the target be outside that band, and
// that their counts differ by at least two and at least the slack. Every transfer therefore lowers
// the sum of the squared counts, so balancing terminates and noise cannot cause thrashing.
const (
	leaderSlack   = 1.0
	leaderPercent = 0.05
	// maxFits limits how many equally good candidates are compared by their effect on load.
	maxFits = 16
)

// slackOf returns how far a leader count may deviate from the mean.
func slackOf(mean float64) float64 { return max(leaderSlack, leaderPercent*mean) }

// leaderBalancer is one run of the leader count scheduler.
type leaderBalancer struct {
	*pass
	minGap int // minimum difference between source and target
}

// balanceLeaderCounts plans transfers that equalize the number of leaders per node.
func balanceLeaderCounts(p *pass) verdict {
	if len(p.leaders) < 2 {
		return balanced
	}
	p.updateMean()
	s := &leaderBalancer{pass: p, minGap: max(2, int(slackOf(p.mean)))}
	for planned := false; ; planned = true {
		sources, targets := s.outliers()
		if len(sources)+len(targets) == 0 {
			return p.ended(planned, false)
		}
		if p.full(p.left.transfers) {
			return acted
		}
		best := s.pick(sources, targets)
		if best.r == nil {
			return p.ended(planned, true)
		}
		p.transfer(newTransfer(best.r, kindLeaders, best.to.id, fmt.Sprintf(
			"%v leads %d ranges, %v leads %d", best.from.id, best.from.leaders(),
			best.to.id, best.to.leaders())))
	}
}

// updateMean recomputes the mean, since leaders may have moved from ineligible nodes.
func (p *pass) updateMean() {
	total := 0
	for _, n := range p.leaders {
		total += n.leaders()
	}
	p.mean = float64(total) / float64(len(p.leaders))
}

// outliers returns the nodes with too many leaders (descending) and with too few (ascending).
func (s *leaderBalancer) outliers() (sources, targets []*node) {
	slack := slackOf(s.mean)
	for _, n := range s.leaders {
		switch {
		case float64(n.leaders()) > s.mean+slack:
			sources = append(sources, n)
		case float64(n.leaders()) < s.mean-slack:
			targets = append(targets, n)
		}
	}
	byLeaders := func(a, b *node) int { return cmp.Compare(a.leaders(), b.leaders()) }
	slices.SortStableFunc(sources, func(a, b *node) int { return byLeaders(b, a) })
	slices.SortStableFunc(targets, byLeaders)
	return sources, targets
}

// transferChoice is a candidate leadership transfer. loadGap, the CPU difference that would remain
// between the two nodes, breaks ties: smaller is better.
type transferChoice struct {
	r        *rangeState
	from, to *node
	loadGap  int64
}

func newTransferChoice(r *rangeState, from, to *node) transferChoice {
	gap := from.projectedLoad().cpu - to.projectedLoad().cpu
	return transferChoice{r, from, to, max(gap-2*r.load.cpu, 2*r.load.cpu-gap)}
}

// pick chooses one transfer: from the most overloaded source to its best target or, failing that,
// to the most underloaded target from its best source.
func (s *leaderBalancer) pick(sources, targets []*node) (best transferChoice) {
	fewest, highest := s.leaders[0].leaders(), s.leaders[0].leaders()
	for _, n := range s.leaders {
		fewest, highest = min(fewest, n.leaders()), max(highest, n.leaders())
	}
	for _, from := range sources {
		fits := 0
		s.examine(&from.leads, maxScan, func(r *rangeState) (enough bool) {
			to := s.bestTarget(r, from)
			if to == nil {
				return false
			}
			if to.leaders() == fewest {
				fits++
			}
			next := newTransferChoice(r, from, to)
			if best.r == nil || cmp.Or(cmp.Compare(to.leaders(), best.to.leaders()),
				cmp.Compare(next.loadGap, best.loadGap)) < 0 {
				best = next
			}
			return fits >= maxFits
		})
		if best.r != nil {
			return best
		}
	}
	for _, to := range targets {
		fits := 0
		s.examine(&to.holds, maxScan, func(r *rangeState) (enough bool) {
			from := s.c.nodes[r.leader]
			if from == nil || r.dormant || !s.canMoveLeader(r) || !s.fits(r, from, to) {
				return false
			}
			if from.leaders() == highest {
				fits++
			}
			next := newTransferChoice(r, from, to)
			if best.r == nil || cmp.Or(cmp.Compare(best.from.leaders(), from.leaders()),
				cmp.Compare(next.loadGap, best.loadGap)) < 0 {
				best = next
			}
			return fits >= maxFits
		})
		if best.r != nil {
			return best
		}
	}
	return best
}

// canMoveLeader reports whether leadership of r may move now. It must not move while a learner
// waits for a snapshot, because only the sender retains the log that the learner needs next.
func (p *pass) canMoveLeader(r *rangeState) bool { return p.free(r) && !r.lagging() }

// bestTarget returns the eligible voter with the fewest leaders, or nil if no transfer of r helps.
func (s *leaderBalancer) bestTarget(r *rangeState, from *node) (best *node) {
	if !s.canMoveLeader(r) {
		return nil
	}
	for _, p := range r.desc.GetReplicas() {
		to := s.c.nodes[ids.NodeID(p.GetNodeId())]
		if s.fits(r, from, to) && (best == nil || to.leaders() < best.leaders()) {
			best = to
		}
	}
	return best
}

// fits reports whether the transfer is allowed and improves the balance. Range 1 never moves: the
// driver runs on its leader and would lose its cache.
func (s *leaderBalancer) fits(r *rangeState, from, to *node) bool {
	return r.id() != systemRange && from.mayLead() && from.leaders()-to.leaders() >= s.minGap &&
		s.c.canLead(r, to) && r.rank(to) <= r.rank(from)
}

// canLead reports whether leadership of r may be transferred to a node. A node that has missed a
// few reports is excluded, since it may be down. The leader itself rejects a lagging transferee.
func (c *cluster) canLead(r *rangeState, to *node) bool {
	p := r.desc.ReplicaOn(uint64(to.id))
	return p != nil && to.id != r.leader && to.mayLead() && p.GetRole() == roleVoter &&
		c.silence(to) <= c.suspectAfter/freshDivisor && !c.unresponsive(r, p)
}

const (
	// A node receives leaders only if its last report is at most SuspectAfter/freshDivisor old.
	freshDivisor = 3
	// unresponsiveFor is how long a report of an unresponsive replica stays valid. Such reports
	// must expire, because the leader of an idle range does not report that the replica has
	// recovered.
	unresponsiveFor = 30 * time.Second
)

// unresponsive reports whether a replica has halted, is far behind, or was recently reported by its
// leader as not responding. Such reports from before the replica's node last came up are ignored.
func (c *cluster) unresponsive(r *rangeState, p *metapb.Replica) bool {
	if r.haltedOn(ids.NodeID(p.GetNodeId())) != nil || r.lagOf(p) > 0 || c.lacksMark(r, p) {
		return true
	}
	if !slices.Contains(r.silent, p.GetReplicaId()) || c.now-r.silentAt >= unresponsiveFor {
		return false
	}
	n := c.nodes[ids.NodeID(p.GetNodeId())]
	return n == nil || r.silentAt >= n.liveSince
}

// rank returns n's position in the leader preferences of r's rule; 0 is best.
func (r *rangeState) rank(n *node) int {
	if r.rule == nil || len(r.rule.Leaders) == 0 {
		return 0
	}
	return r.rule.Preference(n.labels)
}

// trackMisplacedLeader maintains the set of ranges whose rule prefers another voter to the current
// leader. Whether that voter can lead is checked later. Call it after every change to a range's
// replicas, leader or rule.
func (c *cluster) trackMisplacedLeader(r *rangeState) {
	if c.leaderMisplaced(r) {
		c.sched.misplacedLeaders.Insert(r.id())
	} else if c.sched.misplacedLeaders.Len() > 0 {
		c.sched.misplacedLeaders.Delete(r.id())
	}
}

// prefersLeaders reports whether any rule has leader preferences.
func (c *cluster) prefersLeaders() bool {
	return slices.ContainsFunc(c.ruleSet.Rules(), func(r *rules.Rule) bool {
		return len(r.Leaders) > 0
	})
}

func (c *cluster) leaderMisplaced(r *rangeState) bool {
	if r.rule == nil || len(r.rule.Leaders) == 0 || r.leader == 0 || r.dormant {
		return false
	}
	now := r.rank(c.node(r.leader))
	for _, p := range r.desc.GetReplicas() {
		if p.GetRole() == roleVoter && r.rank(c.node(ids.NodeID(p.GetNodeId()))) < now {
			return true
		}
	}
	return false
}

// followRules plans transfers away from nodes that must not lead and toward preferred nodes. No
// scheduler undoes them, because none moves a leader to a less preferred node.
func followRules(p *pass) verdict {
	before, left := len(p.ops), 0
	for _, id := range p.c.order {
		if n := p.c.nodes[id]; n.leads.Len() > 0 {
			if k, why := n.mustNotLead(); why != "" {
				left += n.leads.Len()
				p.shedLeaders(n, k, why)
			}
		}
	}
	left += p.c.sched.misplacedLeaders.Len()
	p.examine(&p.c.sched.misplacedLeaders, maxScan, func(r *rangeState) (enough bool) {
		from := p.c.nodes[r.leader]
		to := p.transferee(r)
		if to != nil && r.rank(to) < r.rank(from) && !p.full(p.left.transfers) {
			p.transfer(newTransfer(r, kindRule, to.id, fmt.Sprintf(
				"rule %s prefers leaders on %v, which %v does not match", r.rule.Name,
				r.rule.Leaders[r.rank(to)], from.id)))
		}
		return p.full(p.left.transfers)
	})
	return p.ended(len(p.ops) > before || p.full(p.left.transfers) && left > 0, left > 0)
}

// mustNotLead returns the reason why leaders must leave n, or "".
func (n *node) mustNotLead() (k kind, why string) {
	switch {
	case n.membership == memberDecommissioning:
		return kindDecommission, fmt.Sprintf("%v is being decommissioned", n.id)
	case n.stopping || n.membership == memberDraining:
		return kindDrain, fmt.Sprintf("%v is %s", n.id, n.shedReason())
	case n.unfit:
		return kindDrain, fmt.Sprintf("%v has an alarm (see flotilla status)", n.id)
	case n.readOnly:
		return kindRepair, fmt.Sprintf("%v is read-only because its disk is nearly full", n.id)
	}
	return 0, ""
}

// shedLeaders plans to move all leaders off n, ignoring rebalancing cooldowns.
func (p *pass) shedLeaders(n *node, k kind, why string) {
	p.examine(&n.leads, maxScan, func(r *rangeState) (enough bool) {
		if p.planned[r.id()] || p.c.transferBlocker(r) != "" ||
			k == kindRepair && !p.c.acceptsWrites(r) {
			// Skip r if it is blocked, or if so many of its voters are out of disk space that
			// another leader could not accept writes either.
			return false
		}
		to := p.c.transferee(r, r.leader)
		if to != nil && !p.full(p.left.transfers) {
			p.transfer(newTransfer(r, k, to.id, fmt.Sprintf("%s; transferring leadership to %v", why, to.id)))
		}
		return p.full(p.left.transfers)
	})
}

// transferBlocker returns the reason why leadership of r cannot move to any node now, or "".
func (c *cluster) transferBlocker(r *rangeState) string {
	switch {
	case c.busy(r.id()):
		return "another operator is running on it"
	case c.hasNoLeader(r):
		return "it has no leader to carry out the move"
	case r.changing():
		return "a configuration change or merge is in progress"
	case c.backingOff(r) && r.leader != r.lateLeader:
		// A transfer fails when its target starts to drain, but may take effect anyway. The drain
		// must not wait for that backoff. If the next transfer fails too, it replaces lateLeader.
		return c.backoffReason(r)
	case r.lagging(): // only the sender retains the log that the learner needs next
		return "its leader is sending a snapshot"
	}
	return ""
}

// transferee is like cluster.transferee, but returns nil if leadership of r may not move now.
func (p *pass) transferee(r *rangeState) (best *node) {
	if !p.canMoveLeader(r) {
		return nil
	}
	return p.c.transferee(r, r.leader)
}

// transferee returns the best next leader for r other than the given node, or nil. It ranks voters
// by leader preference, then by fewest leaders.
func (c *cluster) transferee(r *rangeState, not ids.NodeID) (best *node) {
	for _, p := range r.desc.GetReplicas() {
		n := c.nodes[ids.NodeID(p.GetNodeId())]
		if n == nil || n.id == not || !c.canLead(r, n) {
			continue
		}
		if best == nil || r.rank(n) < r.rank(best) ||
			r.rank(n) == r.rank(best) && n.leaders() < best.leaders() {
			best = n
		}
	}
	return best
}
