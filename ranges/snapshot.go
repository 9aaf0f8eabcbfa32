package ranges

import (
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/defaults"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/store"
)

// Admission is an admitted snapshot. It reserves the snapshot's span, as a placeholder, and one of
// the node's snapshot slots. Exactly one of Deliver and Abandon must be called.
type Admission struct {
	// Incoming receives the chunks from the transport. Call its Finish method before Deliver.
	Incoming *store.IncomingSnapshot

	table   *Table
	header  *metapb.SnapshotHeader
	replica *Replica
	created bool // the replica was created for this snapshot, and is removed if the snapshot fails
	// subsumed lists the frozen replicas that the snapshot replaces; see merge_absorb.go.
	subsumed []*Replica
}

func refuseSnapshot(h *metapb.SnapshotHeader, why string) error {
	return fmt.Errorf("%w: %s, replica %d: %s", ErrSnapshotRefused,
		descriptor.String(h.GetDescriptor_()), h.GetToReplica(), why)
}

// AdmitSnapshot reserves the span of an incoming snapshot. It refuses the snapshot if the span
// overlaps another replica, a tombstone forbids the replica or no slot is free. It is safe for
// concurrent use.
func (t *Table) AdmitSnapshot(h *metapb.SnapshotHeader) (*Admission, error) {
	// The snapshot's versions are at or below its stamp, and this node's later writes must be above
	// them.
	if err := t.cfg.Clock.Update(hlc.Timestamp(h.GetStamp())); err != nil {
		return nil, refuseSnapshot(h, err.Error())
	}
	mine := h.GetDescriptor_().ReplicaOn(uint64(t.cfg.Node))
	if mine == nil || mine.GetReplicaId() != h.GetToReplica() ||
		h.GetDescriptor_().GetRangeId() != h.GetRangeId() {
		return nil, refuseSnapshot(h, "its descriptor does not place the target replica on this node")
	}
	t.loadWithin(h.GetDescriptor_().GetStart(), h.GetDescriptor_().GetEnd())
	if r := t.replica(ids.RangeID(h.GetRangeId())); r != nil && t.snapshotDiverges(r, h) {
		return nil, refuseSnapshot(h, errSplitBrain.Error())
	}
	a, outdated, err := t.reserve(h)
	if outdated != nil {
		// The descriptor proves that the older replica was removed, since a node has one replica at
		// a time and IDs only increase. That replica may have entries that the others lack,
		// however, so it asks the sender to confirm its removal and is destroyed only after the
		// reply.
		from, sender := ids.NodeID(h.GetFromNode()), ids.ReplicaID(h.GetFromReplica())
		outdated.onWorker(func() { outdated.group().QueryRemoval(from, sender) })
	}
	if err != nil {
		return nil, err
	}
	if a.created {
		cfg := a.replica.groupConfig(false)
		cfg.Peers = descriptor.Peers(h.GetDescriptor_())
		g, err := t.host.AddGroup(cfg)
		if err != nil {
			a.release()
			return nil, refuseSnapshot(h, err.Error())
		}
		a.replica.raft.Store(g)
	}
	if a.Incoming, err = t.cfg.Store.ReceiveSnapshot(h); err != nil {
		a.release()
		return nil, fmt.Errorf("receive snapshot: %w", err)
	}
	return a, nil
}

// reserve validates the snapshot under the table's lock and adds its placeholder, and an
// uninitialized replica if needed. outdated is a replica that must be destroyed first.
func (t *Table) reserve(h *metapb.SnapshotHeader) (a *Admission, outdated *Replica, err error) {
	id, self := ids.RangeID(h.GetRangeId()), ids.ReplicaID(h.GetToReplica())
	d := h.GetDescriptor_()
	t.mu.Lock()
	defer t.mu.Unlock()
	if err := t.checkSpanLocked(h); err != nil {
		return nil, nil, err
	}
	subsumed, other := t.subsumableLocked(id, d)
	if other != nil {
		t.HandleClaim(d, ids.NodeID(h.GetFromNode()))
		return nil, nil, refuseSnapshot(h, fmt.Sprintf("it overlaps %v on this node", other.id))
	}
	next, err := t.cfg.Store.Log().Tombstone(id)
	if err != nil {
		return nil, nil, fmt.Errorf("read tombstone: %w", err)
	}
	if self < next {
		return nil, nil, refuseSnapshot(h, "the target replica has been removed")
	}
	a = &Admission{table: t, header: h, replica: t.mu.byID[id], subsumed: subsumed}
	switch {
	case a.replica == nil:
		a.replica = newReplica(t, id, self, &state{})
		a.created = true
		t.mu.byID[id] = a.replica
	case a.replica.self < self && t.diverged.get(id) != nil:
		return nil, nil, refuseSnapshot(h, "the replica on this node has diverged and needs an administrator's decision")
	case a.replica.self < self:
		return nil, a.replica, refuseSnapshot(h, "an older replica must be removed first")
	case a.replica.self > self:
		return nil, nil, refuseSnapshot(h, "this node has a newer replica")
	case h.GetLogBase() > 0 && uint64(a.replica.state.Load().applied) >= h.GetLogBase():
		// A split has just created the replica. Its next response tells the leader.
		return nil, nil, refuseSnapshot(h, "the replica can catch up from the log")
	}
	t.mu.placeholders = append(t.mu.placeholders, a)
	return a, nil, nil
}

// checkSpanLocked refuses a snapshot that conflicts with other snapshots or with replicas
// that are being destroyed.
func (t *Table) checkSpanLocked(h *metapb.SnapshotHeader) error {
	d, id := h.GetDescriptor_(), ids.RangeID(h.GetRangeId())
	if len(t.mu.placeholders) >= defaults.SnapshotSlots(t.cfg.Cores) {
		return refuseSnapshot(h, "this node is already receiving the maximum number of snapshots")
	}
	for _, p := range t.mu.placeholders {
		o := p.header.GetDescriptor_()
		if p.header.GetRangeId() == h.GetRangeId() ||
			descriptor.Overlaps(d.GetStart(), d.GetEnd(), o.GetStart(), o.GetEnd()) {
			return refuseSnapshot(h, "an overlapping snapshot is being received")
		}
	}
	if marks := t.dormancy.marks; !canary.On(canary.SnapshotIgnoresMark) &&
		(marks.Get(id) != nil || len(marks.Within(d.GetStart(), d.GetEnd(), 1)) > 0) {
		return refuseSnapshot(h, "it overlaps a dormant replica")
	}
	if _, leaving := t.mu.removing[id]; leaving {
		return refuseSnapshot(h, "an older replica is being destroyed")
	}
	for _, x := range t.mu.removing { // iteration order does not affect the result
		if len(x.end) > 0 && descriptor.Overlaps(d.GetStart(), d.GetEnd(), x.start, x.end) {
			return refuseSnapshot(h, "an overlapping replica is being destroyed")
		}
	}
	return nil
}

// Deliver passes the complete snapshot to Raft. done is called once on the Raft worker, with nil if
// the snapshot was installed or ErrSnapshotUnused if Raft did not need it.
func (a *Admission) Deliver(done func(error)) {
	// Mark the data as being replaced. Readers check the mark after opening their iterator, so they
	// never read the snapshot's data under the old GC threshold.
	a.replica.reads.replace()
	a.stopSubsumed(a.subsumed, func(err error) {
		if err != nil {
			a.Incoming.Discard()
			a.finish(false, err, done)
			return
		}
		a.table.host.DeliverSnapshot(a.Incoming, func(installed bool, err error) {
			a.finish(installed, err, done)
		})
	})
}

// finish completes a delivery.
func (a *Admission) finish(installed bool, err error, done func(error)) {
	a.replica.reads.replaced()
	if !installed {
		a.restoreSubsumed()
	}
	// on error, remove the replica if it is still uninitialized, even if it existed before
	a.created = a.created || err != nil
	a.release()
	if err == nil && !installed {
		err = ErrSnapshotUnused
	}
	done(err)
}

// Abandon discards the snapshot after its stream has failed.
func (a *Admission) Abandon() {
	a.Incoming.Discard()
	a.release()
}

// release frees the span and the slot. It removes a replica that was created for the snapshot and
// is still uninitialized.
func (a *Admission) release() {
	t, r := a.table, a.replica
	t.mu.Lock()
	t.mu.placeholders = slices.DeleteFunc(t.mu.placeholders,
		func(p *Admission) bool { return p == a })
	if a.created && t.mu.byID[r.id] == r && !r.state.Load().initialized() {
		t.withdrawLocked(r, a.header.GetDescriptor_().GetStart())
	}
	t.mu.Unlock()
	t.resumeLeft(r)
	for _, x := range a.subsumed {
		t.resumeLeft(x)
	}
}

// publishRestored publishes a replica whose data a snapshot has replaced. The replicas that
// the snapshot subsumed leave the table in the same step.
func (t *Table) publishRestored(r *Replica, next *state) error {
	subsumed, err := t.placeRestored(r, next)
	for _, x := range subsumed {
		t.removeAbsorbed(x, r.id)
	}
	return err
}

func (t *Table) placeRestored(r *Replica, next *state) (subsumed []*Replica, err error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	subsumed = t.takeSubsumedLocked(r)
	if other := t.overlapLocked(r.id, next.desc); other != nil {
		return subsumed, fmt.Errorf("snapshot of %v overlaps %v", r.id, other.id)
	}
	if t.mu.byID[r.id] != r {
		// The replica was removed in the meantime and is about to be erased. The replicas that it
		// subsumed already have tombstones. All of the snapshot's data will be deleted, so the span
		// must stay reserved after the placeholder is released.
		if leaving, ok := t.mu.removing[r.id]; ok {
			leaving.start, leaving.end = next.desc.GetStart(), next.desc.GetEnd()
			t.mu.removing[r.id] = leaving
			r.publish(next)
		}
		return subsumed, nil
	}
	if old := r.descriptor(); old != nil {
		t.mu.spans.remove(old.GetStart())
	}
	r.publish(next)
	t.mu.spans.set(r)
	return subsumed, nil
}
