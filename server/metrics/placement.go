package metrics

import (
	"github.com/flotilla-kv/flotilla/internal/histogram"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
)

// Driver is a snapshot of the placement driver's state.
type Driver struct {
	Status *adminpb.StatusReply
	Counts []placement.Count
	Tokens []placement.Tokens
	Usage  []*adminpb.PrefixUsage
}

// Placement emits the cluster-wide metrics. d is nil unless the driver is active on this node.
func (e Emitter) Placement(d *Driver) {
	e.Flag("placement_drives", "Whether the placement driver is active on this node. Only that node serves the other placement metrics.", d != nil)
	if d == nil {
		return
	}
	e.operators(d)
	s := d.Status
	e.Flag("placement_collecting", "Whether the placement driver has just started and has not received reports for all ranges yet.", s.GetCollecting())
	e.Flag("placement_paused", "Whether an administrator has paused placement.", s.GetPausedBy() != "")
	e.Gauge("placement_ranges", "Ranges in the cluster.", float64(s.GetRanges()))
	e.Gauge("placement_under_replicated", "Ranges with fewer live replicas than they should have.",
		float64(s.GetUnderReplicated()))
	e.Gauge("placement_leaderless", "Ranges that are unavailable because they have no leader.",
		float64(s.GetLeaderless()))
	e.Gauge("placement_dormant", "Idle ranges that have no leader, but can elect one. Those that cannot count as leaderless.", float64(s.GetDormant()))
	e.Gauge("placement_tolerates", "Number of simultaneous node failures that every range can survive.", float64(s.GetTolerates()))
	for _, node := range s.GetNodes() {
		e.node(node)
	}
	e.movements(s)
	e.backups(s)
	e.prefixes(d.Usage)
}

func (e Emitter) movements(s *adminpb.StatusReply) {
	for _, name := range placement.MovementKinds() {
		var left, rate, seconds float64
		for _, m := range s.GetMovements() {
			if m.GetKind() == name {
				left, rate = float64(m.GetBytesLeft()), float64(m.GetBytesPerSecond())
				seconds = left / rate
			}
		}
		kind := Label{"kind", name}
		e.Gauge("placement_movement_left_bytes", "Estimated data that catch-up, repair or rebalancing has yet to copy.", left, kind)
		e.Gauge("placement_movement_bytes_per_second", "Rate at which the data left to copy has fallen in the last 30 seconds.", rate, kind)
		e.Gauge("placement_movement_left_seconds", "Estimated time until the data is copied. It is infinite while there is no progress.", seconds, kind)
	}
}

// SplitsAndMerges emits the splits and merges that this node has led.
func (e Emitter) SplitsAndMerges(t *ranges.Table) {
	e.Counter("range_load_splits", "Load-based splits that this node performed.", t.LoadSplits())
	e.Counter("range_merges", "Ranges that this node merged into their left neighbors.", t.Merges())
	left, right := t.MergeFreezes()
	for _, half := range []struct {
		name  string
		times histogram.Reading
	}{{"left", left}, {"right", right}} {
		e.Histogram("merge_freeze_seconds", "Time for which a merge led by this node blocked writes to one of its two ranges.", half.times, Label{"half", half.name})
	}
}

// operators emits the operator counts by kind, and the snapshot transfers by node.
func (e Emitter) operators(d *Driver) {
	e.Gauge("placement_operators", "Running operators. An operator is one placement change: it moves replicas or a leader, or splits or merges ranges.",
		float64(d.Status.GetOperators()))
	for _, c := range d.Counts {
		kind := Label{"kind", c.Kind}
		e.Counter("placement_operators_begun", "Operators started by this node.", c.Begun, kind)
		e.Counter("placement_operators_done", "Operators that succeeded.", c.Done, kind)
		e.Counter("placement_operators_failed", "Operators that failed.", c.Failed, kind)
		e.Counter("placement_operators_cancelled", "Operators cancelled because they were no longer useful.", c.Cancelled, kind)
	}
	for _, t := range d.Tokens {
		node := Label{"node", t.Node.String()}
		e.Gauge("placement_node_receiving", "Replicas that the node is receiving.",
			float64(t.Receiving), node)
		e.Gauge("placement_node_sending", "Replicas that the node is sending.",
			float64(t.Sending), node)
	}
}

// node emits the driver's view of one node.
func (e Emitter) node(s *adminpb.NodeStatus) {
	if s.GetStanding() == metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED {
		return
	}
	node := Label{"node", ids.NodeID(s.GetNode().GetNodeId()).String()}
	e.Flag("placement_node_live", "Whether the node reports to the placement driver.", s.GetLive(), node)
	e.Gauge("placement_node_standing", "Membership state of the node, with the values of flotilla_node_standing.", float64(s.GetStanding()), node)
	e.Gauge("placement_node_leaders", "Ranges that the node leads.", float64(s.GetLeaders()), node)
	e.Gauge("placement_node_replicas", "Replicas on the node.", float64(s.GetReplicas()), node)
	e.Gauge("placement_node_unconfirmed", "The node's replicas of dormant ranges that are not known to be up to date. They do not count toward the failures tolerated.", float64(s.GetUnconfirmed()), node)
	e.Gauge("placement_node_replica_bytes", "Size of the keys and values of all replicas on the node.",
		float64(s.GetReplicaBytes()), node)
	e.Gauge("placement_node_cpu_seconds_per_second", "CPU time used by the ranges that the node leads.", float64(s.GetCpuMicrosPerSecond())/1e6, node)
	e.Gauge("placement_node_write_bytes_per_second", "Bytes written to the ranges led by the node.",
		float64(s.GetWriteBytesPerSecond()), node)
	e.Gauge("placement_node_read_bytes_per_second", "Bytes read from the ranges led by the node.",
		float64(s.GetReadBytesPerSecond()), node)
}
