package sim

import (
	"time"

	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/replicacheck"
)

const (
	compareInterval = time.Second // each node checks one recently written range per interval
	// how long the other replicas have to apply the entry and compute their checksums
	compareAfter = time.Second
)

// compare runs a replicacheck.Check over the simulated network. The simulator never corrupts data,
// so any difference is a bug: either the replicas applied different data, or the check raised a
// false alarm, which would stop healthy nodes in production.
func (n *node) compare(c ranges.Comparison) {
	check := replicacheck.New(n.id, c, true)
	if !c.Own.Matches() {
		n.sim.fail("%s computed %s for %v at index %d, but recorded %s", n,
			ranges.FormatChecksum(c.Own.Data), c.Range, c.Index,
			ranges.FormatChecksum(c.Own.Recorded))
	}
	n.after(compareAfter, func() {
		for _, id := range check.Pending() {
			if m := n.sim.nodeOf(uint64(id)); m != nil {
				n.fetchChecksum(m, check)
			}
		}
		n.after(compareAfter, func() { n.finishCheck(check) })
	})
}

func (n *node) fetchChecksum(m *node, check *replicacheck.Check) {
	n.sim.net.call(n, m, func(reply func(func())) {
		if m.table != nil {
			r, _ := replicacheck.Serve(m.id, m.table, check.Request(false))
			reply(func() { check.Record(m.id, r) })
		}
	})
}

func (n *node) finishCheck(check *replicacheck.Check) {
	j := check.Finish(n.table, n.sim.logger(n.id))
	n.sim.count("comparisons_" + j.Result.String())
	if j.Result == ranges.Different || j.Result == ranges.Undecided {
		n.sim.fail("the replicas of %v differ at index %d (%v); outvoted: %v", check.Range,
			check.Index, j.Result, j.Wrong)
	}
}
