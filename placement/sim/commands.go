package sim

import (
	"fmt"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// handleCommand executes or rejects a command as a range's leader would.
func (w *World) handleCommand(n *node, o *metapb.Order) {
	w.counters.orders++
	if err := w.execute(n, o); err != nil {
		w.counters.refused++
		return
	}
	w.counters.executed[o.GetKind()]++
}

func (w *World) execute(n *node, o *metapb.Order) error {
	r := w.ranges[ids.RangeID(o.GetRangeId())]
	switch {
	case r == nil || r.leader != n.id:
		return fmt.Errorf("%v does not lead r%d", n.id, o.GetRangeId())
	case r.desc.GetGeneration() != o.GetGeneration():
		return fmt.Errorf("%v is no longer at generation %d", r.id, o.GetGeneration())
	case r.change != nil || r.desc.Merge != nil:
		return fmt.Errorf("%v is busy", r.id)
	case w.survives(r.desc, w.up) < 0:
		return fmt.Errorf("%v has no majority", r.id)
	}
	switch o.GetKind() {
	case metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER:
		return w.transfer(r, o)
	case metapb.OrderKind_ORDER_KIND_SPLIT:
		key := o.GetSplitKey()
		if len(key) == 0 {
			key = nil
		}
		return w.split(r, key)
	case metapb.OrderKind_ORDER_KIND_MERGE:
		return w.merge(r, o)
	default:
		return w.reconfigure(r, o)
	}
}

func (w *World) transfer(r *simRange, o *metapb.Order) error {
	target := r.desc.ReplicaOn(o.GetNodeId())
	to := w.node(ids.NodeID(o.GetNodeId()))
	switch {
	case target == nil || target.GetRole() != roleVoter:
		return fmt.Errorf("n%d is not a voter of %v", o.GetNodeId(), r.id)
	case to.id == r.leader:
		return nil
	case !w.current(to):
		return fmt.Errorf("%v has not caught up", to.id)
	}
	w.lead(r, to.id)
	return nil
}

// current reports whether a node's voters have caught up.
func (w *World) current(n *node) bool { return n.up && w.now-n.began >= currentAfter }

// reconfigure changes a range's replicas.
func (w *World) reconfigure(r *simRange, o *metapb.Order) error {
	d := r.next()
	target := d.ReplicaOn(o.GetNodeId())
	known := target != nil && target.GetReplicaId() == o.GetReplicaId()
	switch o.GetKind() {
	case metapb.OrderKind_ORDER_KIND_ADD_LEARNER:
		if target != nil || w.node(ids.NodeID(o.GetNodeId())) == nil {
			return fmt.Errorf("n%d cannot receive a replica of %v", o.GetNodeId(), r.id)
		}
		id := d.NextReplicaId
		d.NextReplicaId++
		d.Replicas = append(d.Replicas,
			&metapb.Replica{NodeId: o.GetNodeId(), ReplicaId: id, Role: roleLearner})
		w.become(r, d)
		w.send(r, id, ids.NodeID(o.GetNodeId()))
		w.replicaAdded(r, ids.NodeID(o.GetNodeId()))
		return nil
	case metapb.OrderKind_ORDER_KIND_REMOVE_LEARNER:
		if !known || target.Role != roleLearner {
			return fmt.Errorf("no such learner of %v", r.id)
		}
		d.Replicas = slices.DeleteFunc(d.Replicas,
			func(p *metapb.Replica) bool { return p == target })
		delete(r.caught, o.GetReplicaId())
		w.become(r, d)
		w.replicaRemoved(r, ids.NodeID(o.GetNodeId()))
		return nil
	case metapb.OrderKind_ORDER_KIND_DEMOTE:
		if !known || target.Role != roleVoter || ids.NodeID(target.NodeId) == r.leader {
			return fmt.Errorf("the replica of %v on n%d cannot be demoted", r.id, o.GetNodeId())
		}
		target.Role = roleDemoting
	case metapb.OrderKind_ORDER_KIND_PROMOTE:
		if !known || target.Role != roleLearner || !r.caught[target.ReplicaId] {
			return fmt.Errorf("the replica of %v on n%d cannot be promoted", r.id, o.GetNodeId())
		}
		target.Role = roleIncoming
		if err := r.swap(d, o.GetDemoteReplicaId()); err != nil {
			return err
		}
	default:
		return fmt.Errorf("unknown command %v", o.GetKind())
	}
	if !w.quorumCurrent(d) {
		return fmt.Errorf("no majority of %v would be caught up", r.id)
	}
	w.become(r, d)
	return nil
}

// swap demotes a voter as part of the same joint change.
func (r *simRange) swap(d *metapb.RangeDescriptor, demoted uint64) error {
	if demoted == 0 {
		return nil
	}
	i := slices.IndexFunc(d.Replicas,
		func(p *metapb.Replica) bool { return p.ReplicaId == demoted })
	if i < 0 || d.Replicas[i].Role != roleVoter || ids.NodeID(d.Replicas[i].NodeId) == r.leader {
		return fmt.Errorf("replica %d of %v cannot be demoted", demoted, r.id)
	}
	d.Replicas[i].Role = roleDemoting
	return nil
}

func (w *World) quorumCurrent(d *metapb.RangeDescriptor) bool {
	_, after := halves(d)
	ready := 0
	for _, id := range after {
		if w.current(w.node(id)) {
			ready++
		}
	}
	return ready > len(after)/2
}

// transfer is a snapshot in flight to a learner.
type transfer struct {
	r       *simRange
	replica uint64
	from    ids.NodeID // 0 if not started
	to      *node
	left    float64
	running bool          // otherwise it waits for a slot
	queued  time.Duration // how long it has waited
}

func (n *node) slots() int { return defaults.SnapshotSlots(int(n.spec.Cores)) }

// minSnapshot is the snapshot size of an empty range.
const minSnapshot = 64 * kib

func (w *World) send(r *simRange, replica uint64, to ids.NodeID) {
	w.transfers = append(w.transfers, &transfer{r: r, replica: replica, to: w.node(to)})
}

// fork restarts the snapshots of a range that has split, and adds snapshots of the right half.
func (w *World) fork(left, right *simRange) {
	for _, t := range slices.Clone(w.transfers) {
		if t.r == left {
			t.from = 0
			w.send(right, t.replica, t.to.id)
		}
	}
}

// wanted reports whether the learner still needs the snapshot.
func (t *transfer) wanted(w *World) bool {
	p := t.r.desc.ReplicaOn(uint64(t.to.id))
	return w.ranges[t.r.id] == t.r && p != nil && p.GetReplicaId() == t.replica &&
		!t.r.caught[t.replica]
}

// copyBytes advances snapshots by one tick. Each gets the lesser of its sender's and receiver's
// fair share.
func (w *World) copyBytes() {
	if len(w.transfers) == 0 {
		return
	}
	w.transfers = slices.DeleteFunc(w.transfers, func(t *transfer) bool { return !t.wanted(w) })
	for _, n := range w.nodes {
		n.sends, n.receives = 0, 0
	}
	for _, t := range w.transfers {
		switch {
		case !t.to.up || t.r.leader == 0:
			t.from = 0
			continue
		case t.from != t.r.leader: // the sender changed, or the snapshot has not started
			t.from = t.r.leader
			t.left = float64(max(t.r.bytes, minSnapshot))
		}
		from := w.node(t.from)
		t.running = from.sends < from.slots() && t.to.receives < t.to.slots()
		if t.running {
			from.sends++
			t.to.receives++
		} else {
			t.queued += tick
			w.counters.queued = max(w.counters.queued, t.queued)
		}
	}
	for _, t := range w.transfers {
		if t.from == 0 || !t.running {
			continue
		}
		from := w.node(t.from)
		rate := min(float64(from.spec.Out)/float64(from.sends),
			float64(t.to.spec.In)/float64(t.to.receives))
		part := min(t.left, rate*tick.Seconds())
		t.left -= part
		t.to.received += int64(part)
		w.counters.bytes += int64(part)
		w.counters.receiving = max(w.counters.receiving, t.to.receives)
		if t.left <= 0 {
			t.r.caught[t.replica] = true
			w.markDirty(t.r)
		}
	}
}
