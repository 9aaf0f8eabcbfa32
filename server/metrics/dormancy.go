package metrics

import (
	"math"

	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// Dormancy emits how many replicas are in memory, and how often they enter and leave it.
func (e Emitter) Dormancy(z *metapb.Dormancy, c ranges.Counters) {
	limit := float64(z.GetLimit())
	if limit >= math.MaxInt32 {
		limit = math.Inf(1)
	}
	e.Gauge("replicas_loaded", "Replicas in this node's memory.", float64(z.GetLoaded()))
	e.Gauge("replicas_dormant", "Replicas on this node that are not in memory, because their ranges are idle.", float64(z.GetDormant()))
	e.Gauge("replicas_loaded_limit", "The value of --max-loaded-replicas. It is infinite if there is no limit.", limit)
	e.Counter("replica_loads", "Dormant replicas that this node loaded into memory.", c.Loads)
	e.Counter("replica_unloads", "Replicas that became dormant on this node.", c.Unloads)
	e.Counter("dormant_reads", "Reads that dormant replicas served without being loaded.", c.DormantReads)
}
