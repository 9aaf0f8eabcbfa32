package ranges

import (
	"cmp"
	"math"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// The voter that wakes a range usually campaigns itself. Any node may be the one, because a client
// remembers the leader from before a drain or a change of rules. If other live voters are more fit
// to lead (Config.LeaderRank), the node loads its replica as a follower, and asks them in turn to
// campaign. Its requests wait for that election, and are then redirected like any follower's.
//
// The node campaigns after all if every such voter refuses, or does not answer. A voter that is
// asked never asks another, so nodes that disagree about the ranks cannot pass a range back and
// forth. A redirect without an election would have neither property. The choice affects only who
// leads: any voter may campaign at any time.

// Unfit is the Config.LeaderRank of a node that must not lead.
const Unfit = math.MaxInt

// wake loads a dormant replica, and has the best voter campaign. It returns nil after a disk error,
// or if the node no longer has the replica.
func (t *Table) wake(e *dormant.Entry) *Replica {
	h, better := e.Mark.Header(), t.betterLeaders(e.Mark, t.cfg.Node)
	r := t.loadByID(h.Range, len(better) == 0)
	if r != nil {
		r.touch()
		if len(better) > 0 {
			r.delegateCampaign(better, h.Term)
		}
	}
	return r
}

// betterLeaders returns the live voters that are more fit to lead than a given one, best first.
func (t *Table) betterLeaders(m dormant.Mark, than ids.NodeID) []ids.NodeID {
	start := []byte(m.Start())
	rank := func(n ids.NodeID) int { return t.cfg.LeaderRank(n, start) }
	limit := rank(than)
	if limit == 0 {
		return nil
	}
	nodes := slices.DeleteFunc(m.Nodes(), func(n ids.NodeID) bool {
		return rank(n) >= limit || n != t.cfg.Node && !t.host.IsLive(n)
	})
	id := scatter(uint64(m.Header().Range))
	slices.SortFunc(nodes, func(a, b ids.NodeID) int {
		return cmp.Or(cmp.Compare(rank(a), rank(b)),
			cmp.Compare(scatter(id^scatter(uint64(a))), scatter(id^scatter(uint64(b)))))
	})
	return nodes
}

// delegateCampaign asks each node until one accepts. term is that of the mark.
func (r *Replica) delegateCampaign(nodes []ids.NodeID, term ids.Term) {
	if len(nodes) > 0 {
		r.table.cfg.RequestCampaign(nodes[0], r.id, term, func(accepted bool) {
			if !accepted {
				r.delegateCampaign(nodes[1:], term)
			}
		})
		return
	}
	r.onWorker(func() {
		if g := r.raft.Load(); g != nil && !r.state.Load().destroyed && r.sleeper.electing.Load() {
			g.Nominate()
		}
	})
}

// Campaign answers Config.RequestCampaign of another node. A voter without the mark of that term
// refuses, because it may lack entries, and could then not win. So does one that must not lead: the
// caller learns of that only from the driver, and knows nothing when it has just started.
func (t *Table) Campaign(id ids.RangeID, term ids.Term) (accepted bool) {
	r, e := t.peekID(id)
	if e == nil {
		// Another request may have been first. If that is delegated too, a timeout decides.
		return r != nil && r.sleeper.waking.Load()
	}
	if e.Mark.Header().Term != term ||
		t.cfg.LeaderRank(t.cfg.Node, []byte(e.Mark.Start())) == Unfit {
		return false
	}
	if r = t.replica(id); r == nil {
		return false
	}
	r.touch() // the range must not sleep before the redirected requests arrive
	if g := r.raft.Load(); g != nil {
		g.PrioritizeElection()
	}
	return true
}
