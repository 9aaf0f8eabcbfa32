package placement

import (
	"math"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
)

// Quorums returns the nodes that may vote in a range, and a number, spare, such that every quorum
// has more members than that. A view's snapshot therefore needs the clocks of all these nodes but
// spare (client/core/clocks.go). It returns no nodes while the directory is incomplete.
//
// A confirmed directory lags by at most one membership change per range. Only a driver commands
// such a change, and only for the generation that it has seen. A change demotes at most one voter,
// and promotes only a learner, whose node is already listed. So a range with v voters in the
// directory has at least v-1, and its quorums exceed (v-1)/2. The rules count too, as a margin.
//
// Until then (confirmDirectory), a range may have a single voter on any node, even on one that the
// driver takes for dead. So all nodes are listed, and none is spared.
//
// A write that committed before the directory's descriptor needs no quorum: the report of that
// descriptor carried a stamp above it to this node.
//
// The caller must first confirm that this node still leads range 1, in the term in which the driver
// was activated. Otherwise another driver may have made any number of changes.
func (d *Driver) Quorums() (nodes []ids.NodeID, spare int) {
	c := d.cluster
	if !d.Active() || d.Collecting() || c.dir.gaps() > 0 {
		return nil, 0
	}
	// A mark that no majority has confirmed may be of any age.
	unsure := !c.confirmed || c.doubtful > 0
	for _, id := range c.order {
		if n := c.nodes[id]; n.holds.Len() > 0 || !n.gone() && (unsure || n.phase != phaseDead) {
			nodes = append(nodes, id)
		}
	}
	if unsure {
		return nodes, 0
	}
	return nodes, max(c.fewestVoters()-1, 0) / 2
}

// confirmAfter outlasts a leader without a quorum, which steps down within two election timeouts,
// and the presumption that voters have a mark.
const confirmAfter = presumeFor

// confirmDirectory notes, once per tenure, that the directory has no deposed leader's descriptor.
//
// Such a descriptor may be of any age: a node keeps its unsent reports during a partition, and
// after a pause it still believes that it leads. Nothing supersedes it while the range's real
// leader is out of reach. So every leader must list its ranges again, once all ranges have had
// leaders for confirmAfter. Equal counts would not do, because they include unreported leaders.
//
// This assumes that the Raft timers of a node which keeps reporting run for some of that time.
func (c *cluster) confirmDirectory() {
	switch {
	case c.confirmed:
		return
	case c.dir.gaps() > 0 || c.leaderUnknown.Len() > 0 || c.doubtful > 0:
		c.completeAt = never
		return
	case c.completeAt == never:
		c.completeAt = c.now
	}
	due := c.completeAt + confirmAfter
	if c.now < due {
		return
	}
	c.confirmed = true
	for _, id := range c.order {
		if n := c.nodes[id]; n.leads.Len() > 0 {
			if n.recountedAt < due && !n.wantFull { // a report in progress may be too old
				n.recountedAt, n.wantFull = c.now, true
			}
			c.confirmed = c.confirmed && !n.wantFull
		}
	}
}

// fewestVoters is a result of cluster.fewestVoters, and what it depends on.
type fewestVoters struct {
	voters  int
	lastSet uint64
	sets    int
	ruleSet *rules.Set
}

// fewestVoters returns the smallest number of voters of any rule, range, or half of a joint
// configuration.
func (c *cluster) fewestVoters() int {
	f := fewestVoters{c.fewest.voters, c.lastSet, c.sets.Len(), c.ruleSet}
	if f == c.fewest {
		return f.voters
	}
	f.voters = math.MaxInt
	for _, rule := range c.ruleSet.Rules() {
		f.voters = min(f.voters, rule.Replicas)
	}
	c.sets.Scan(func(_ uint64, s *replicaSet) bool {
		var in, out half
		for _, replica := range c.sample(s).desc.GetReplicas() {
			outgoing, incoming := votes(replica.GetRole())
			in.add(incoming, false)
			out.add(outgoing, false)
		}
		f.voters = min(f.voters, in.voters, out.voters)
		return true
	})
	c.fewest = f
	return f.voters
}
