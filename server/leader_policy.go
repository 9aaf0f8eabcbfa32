package server

import (
	"context"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// leaderPolicy is the placement driver's latest metapb.LeaderPolicy. It is immutable.
type leaderPolicy struct {
	unfit []uint64
	rules *rules.Set
}

// applyLeaderPolicy takes the policy from the reply to a report. Only the reporter calls it.
func (n *node) applyLeaderPolicy(p *metapb.LeaderPolicy) {
	if p == nil {
		return
	}
	next := &leaderPolicy{unfit: p.GetUnfitNodes(), rules: n.leaderPolicy.Load().rules}
	if p.GetRules() != nil {
		if set, faults := rules.New(p.GetRules()); len(faults) == 0 {
			next.rules = set
		}
	}
	n.leaderPolicy.Store(next)
}

// leaderRank implements ranges.Config.LeaderRank.
func (n *node) leaderRank(of ids.NodeID, key []byte) int {
	p := n.leaderPolicy.Load()
	if of == n.self && n.mustNotLead() || of != n.self && slices.Contains(p.unfit, uint64(of)) {
		return ranges.Unfit
	}
	rule := p.rules.Of(key)
	if len(rule.Leaders) == 0 {
		return 0
	}
	return rule.Preference(rules.ParseLabels(n.registry.Node(of).GetLocality()))
}

// mustNotLead reports whether the driver moves all leaders off this node, or will after the next
// report. A node that is not ready does not know yet whether it is drained.
func (n *node) mustNotLead() bool {
	return !n.ready.Load() || n.state() != metapb.NodeStanding_NODE_STANDING_ACTIVE ||
		n.draining.Load() || n.store.ReadOnly() || n.s.alarms.ShedsLeaders()
}

// requestCampaign implements ranges.Config.RequestCampaign. It waits only as long as it takes to
// detect a node's failure, so a voter that hangs delays the range no more than a leader would.
func (n *node) requestCampaign(to ids.NodeID, id ids.RangeID, term ids.Term, done func(bool)) {
	n.callForMarks(func() func() {
		conn, err := n.router.Conn(to)
		if err != nil {
			return func() { done(false) }
		}
		ctx, cancel := context.WithTimeout(context.Background(),
			n.router.Extend(n.cfg.SupportDuration))
		defer cancel()
		reply, err := adminpb.NewCampaignsClient(conn).Campaign(ctx,
			&adminpb.CampaignRequest{RangeId: uint64(id), Term: uint64(term)})
		return func() { done(err == nil && reply.GetAccepted()) }
	})
}
