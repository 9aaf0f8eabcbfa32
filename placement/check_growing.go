package placement

import (
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// growing reports whether r is a keyspace that is not redundant yet, but will be. Its first write
// waits for that (ranges/keyspace_growth.go). A node that is away counts until it is dead, or one
// restart would leave new keyspaces with a single replica.
func (c *cluster) growing(r *rangeState) bool {
	if !kv.IsKeyspaceHead(r.desc.GetStart()) || r.desc.IsRedundant() || c.settings.GetPaused() {
		return false
	}
	s := c.summarize(r)
	return min(r.rule.Replicas, len(s.voters)+s.candidates+s.waiting) >= metapb.RedundantVoters
}
