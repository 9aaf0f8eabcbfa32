package health

import (
	"fmt"
	"math"

	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Dormancy describes how many of a node's replicas are in memory.
type Dormancy struct {
	Loaded  uint32 `json:"loaded"`
	Dormant uint32 `json:"dormant"`
	// Limit is the node's --max-loaded-replicas, or nil if it has no limit.
	Limit          *uint32 `json:"limit,omitempty"`
	LoadsPerSecond float64 `json:"loads_per_second"`
	// OverLimit means that the ranges in use do not fit the limit. The node then has a warning.
	OverLimit bool `json:"over_limit,omitempty"`
}

// newDormancy returns nil for a node that reports none.
func newDormancy(z *metapb.Dormancy) *Dormancy {
	if z == nil {
		return nil
	}
	d := &Dormancy{
		Loaded: z.GetLoaded(), Dormant: z.GetDormant(), LoadsPerSecond: z.GetLoadsPerSecond(),
		OverLimit: z.GetOverLimit(),
	}
	if z.GetLimit() < math.MaxInt32 {
		d.Limit = new(z.GetLimit())
	}
	return d
}

// CatchingUp reports whether the node is live, but has dormant replicas that may be out of date.
func (n *Node) CatchingUp() bool { return n.Live && !n.Decommissioned() && n.Unconfirmed > 0 }

// addUnconfirmed explains why a cluster whose nodes are all live may tolerate fewer failures.
func (s *Report) addUnconfirmed() {
	for _, n := range s.Nodes {
		if n.CatchingUp() {
			s.Notes = append(s.Notes, fmt.Sprintf("n%d is catching up: %s not known to be up to date; replicas that are behind do not count toward the failures tolerated",
				n.ID, humanize.Plural(n.Unconfirmed, "dormant replica")))
		}
	}
}
