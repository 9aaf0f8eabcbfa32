package ranges

import (
	"errors"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/ranges/logentry"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// absorbed returns the descriptor of a range after it absorbs its frozen right neighbor. If that is
// a keyspace, removed is the timestamp of its removal.
func absorbed(left, right *metapb.RangeDescriptor, removed hlc.Timestamp) *metapb.RangeDescriptor {
	d := descriptor.Clone(left)
	d.End = right.GetEnd()
	d.Merge = nil
	descriptor.AddFormer(d, right.GetFormer())
	if reclaimsKeyspace(right) {
		descriptor.AddFormer(d, descriptor.FormerKeyspace(right.GetStart(), removed))
	}
	d.Generation = max(left.GetGeneration(), right.GetGeneration()) + 1
	return d
}

// stagedAbsorb holds the state of an absorb entry between Apply and Applied.
type stagedAbsorb struct{ right *Replica }

// applyAbsorb stages the end of a merge in one batch, so a crash leaves either both halves, or the
// merged range and the right half's highest tombstone. The right half's range-ID records remain
// until its group has stopped. If startup finds them together with that tombstone, it deletes only
// the records (Table.load). Nothing that the right half's Raft worker may still write to them (an
// applied index, log entries, a vote) can therefore resurrect the range.
func (r *Replica) applyAbsorb(b *store.Batch, next *state, h logentry.Header, body []byte) error {
	after, right, at, err := logentry.DecodeAbsorb(body)
	if err != nil {
		return err
	}
	mark := next.desc.GetMerge()
	if mark.GetPhase() != phaseIntended || mark.GetRangeId() != right.GetRangeId() ||
		mark.GetGeneration() != uint64(h.Generation) ||
		string(next.desc.GetEnd()) != string(right.GetStart()) ||
		string(after.GetEnd()) != string(right.GetEnd()) ||
		after.GetGeneration() != max(uint64(h.Generation), right.GetGeneration())+1 {
		return r.reportSplitBrain(nil, r.state.Load().leaderNode())
	}
	x, err := r.table.claimRight(r.id, right, at)
	if err != nil {
		return err
	}
	xs := x.state.Load() // the replica is frozen, so only its applied index can still change
	r.table.interned.intern(after)
	next.desc, next.bounds = after, descriptor.BoundsHash(after)
	if reclaimsKeyspace(right) {
		x.reads.replace() // a read from before the freeze must not find the head missing
		if err := mvcc.DeleteSpan(b.Pebble(), right.GetStart(), right.GetEnd()); err != nil {
			return fmt.Errorf("delete the rows of a removed keyspace: %w", err)
		}
	} else {
		next.data.Add(xs.data)
		next.threshold = max(next.threshold, xs.threshold)
		next.checkpoint = 0 // its sessions may have been renewed in the absorbed range
	}
	if next.adoptMode(xs.mode); canary.On(canary.MergeTakesOlderMode) {
		next.mode = xs.mode
	}
	for _, c := range xs.spans {
		next.spans = next.spans.with(c)
	}
	next.grown++
	r.staged.absorb = &stagedAbsorb{right: x}
	r.group().SendDelayed()
	st := r.table.cfg.Store
	if err := st.State().PutDescriptor(b, r.id, r.self, after); err != nil {
		return fmt.Errorf("write merged range state: %w", err)
	}
	if err := st.Log().PutTombstone(b, x.id, ids.EveryReplica); err != nil {
		return fmt.Errorf("write merged range state: %w", err)
	}
	return nil
}

// claimRight returns the right half's local replica, frozen for this merge, and prevents its data
// from being replaced. It returns ErrNotYet in these cases, and resumeLeft is called when they end:
//
//   - The replica has not applied the freeze. The two groups apply independently, and start in any
//     order.
//   - The replica is receiving a snapshot, which would overwrite the left half's writes after the
//     merge.
//   - A snapshot of the left half is about to subsume the replica.
//
// The replica is guaranteed to exist and to freeze: the absorb is in the log, so every replica had
// the barrier on disk (freezing.frozen).
func (t *Table) claimRight(
	left ids.RangeID, right *metapb.RangeDescriptor, at ids.Index,
) (*Replica, error) {
	id := ids.RangeID(right.GetRangeId())
	t.mu.Lock()
	defer t.mu.Unlock()
	x := t.mu.byID[id] // it has the barrier, so it cannot be dormant
	if x == nil {
		return nil, fmt.Errorf("cannot absorb %v: this node has no replica of it", id)
	}
	for _, p := range t.mu.placeholders {
		if p.replica == x || slices.Contains(p.subsumed, x) {
			return nil, multiraft.ErrNotYet
		}
	}
	s := x.state.Load()
	m := s.desc.GetMerge()
	if m.GetPhase() != phaseFrozen || m.GetRangeId() != uint64(left) || s.applied < at ||
		s.desc.GetGeneration() != right.GetGeneration() {
		return nil, multiraft.ErrNotYet
	}
	// From now on, no snapshot may replace the right half's replica.
	t.mu.removing[id] = pendingRemoval{self: x.self, next: ids.EveryReplica}
	return x, nil
}

// resumeLeft tells the left neighbor of the frozen replica r to retry applying its absorb entry. It
// is safe for concurrent use.
func (t *Table) resumeLeft(r *Replica) {
	m := r.mergeMark()
	if m.GetPhase() != phaseFrozen {
		return
	}
	if left := t.replica(ids.RangeID(m.GetRangeId())); left != nil {
		if g := left.raft.Load(); g != nil {
			g.ResumeApply()
		}
	}
}

// publishAbsorb atomically extends the left half and removes the right half from the table. It runs
// on the left half's Raft worker.
func (r *Replica) publishAbsorb(next *state, a *stagedAbsorb) {
	t, x := r.table, a.right
	// A read of the right half that was admitted before the freeze may not have opened its iterator
	// yet, and must not see changes made by the merged range.
	x.reads.replace()
	r.beginServing()
	t.mu.Lock()
	t.mu.spans.remove(x.descriptor().GetStart())
	delete(t.mu.byID, x.id)
	if leaving, ok := t.mu.removing[r.id]; ok && t.mu.byID[r.id] != r {
		// This replica left the table after the commit. Its removal deletes the whole merged span,
		// so all of that span must stay reserved.
		leaving.end = next.desc.GetEnd()
		t.mu.removing[r.id] = leaving
	}
	r.publish(next)
	t.mu.Unlock()
	if next.lead.isLeader {
		// The right half's write IDs are on disk but not in memory. All of its versions are below
		// this clock: either this leader proposed the absorb in its term and so led the right half
		// too, or it is not ready yet and will initialize recentWrites when it is.
		if !canary.On(canary.MergeKeepsFloor) {
			r.recent.invalidate(t.cfg.Clock.Peek(), next.applied)
			r.recent.aborted.abortAll(t.cfg.Clock.Peek())
		}
		if c := r.change; c != nil && c.merge != nil {
			r.takeRecords(c.merge.freezing.records)
		}
		r.takeLoad(x)
		r.notifyChange(ChangeMerge, x.descriptor())
		// The right half's GC progress is unknown.
		r.maint.collected, r.maint.noSplit = 0, 0
		if c := r.maint.gc; c != nil {
			c.old = 0
		}
	}
	t.removeAbsorbed(x, r.id)
}

// removeAbsorbed stops the group of an absorbed replica that has left the table. Its data is kept
// and now belongs to the absorbing range, into. It is safe for concurrent use.
func (t *Table) removeAbsorbed(x *Replica, into ids.RangeID) {
	t.host.RemoveGroup(x.id, func() { t.absorbedRemoved(x, into) })
}

// absorbedRemoved marks an absorbed replica as destroyed and deletes its records. It runs on the
// replica's Raft worker after its group has stopped.
func (t *Table) absorbedRemoved(x *Replica, into ids.RangeID) {
	s := *x.state.Load()
	if s.lead.isLeader {
		t.leaders.Add(-1)
	}
	s.destroyed, s.into, s.lead = true, into, leadership{}
	x.publish(&s)
	x.abandon() // redirects the waiting requests to the merged range
	x.continuations.close()
	x.endWaking()
	if err := t.eraseRecords(x.id); err != nil {
		// The records are harmless, and the next startup retries.
		t.cfg.Logger.Error("cannot remove the records of an absorbed range", "range", x.id, "error", err)
	}
	t.mu.Lock()
	delete(t.mu.removing, x.id)
	t.mu.Unlock()
}

// eraseRecords deletes an absorbed range's range-ID records, but keeps its data and its tombstone.
func (t *Table) eraseRecords(id ids.RangeID) error {
	st := t.cfg.Store
	b := st.NewBatch()
	defer b.Close()
	err := errors.Join(st.Log().PutLogEnd(b, id), st.State().DestroyReplica(b, id, nil, nil))
	if err != nil {
		return fmt.Errorf("erase records of %v: %w", id, err)
	}
	if err := st.CommitNoSync(b); err != nil {
		return fmt.Errorf("erase records of %v: %w", id, err)
	}
	return nil
}

// removable reports whether this replica and its data may be removed after another node has
// reported the range as absorbed. It must run on the range's Raft worker. Two conditions ensure
// that no local replica needs the data:
//
//   - The replica has applied everything that it knows to be committed. If it was a member when the
//     range froze for the successful merge, it is then frozen for that merge, because the barrier
//     made the freeze durable on every replica. A replica that is not frozen was removed earlier,
//     and missed the notice while its peers still existed.
//   - The left half's local replica is not going to absorb this one, which it will as long as its
//     generation is at most that of the intent. If there is no such replica, or it skipped the
//     absorb through a snapshot that does not cover this range (a covering snapshot would have
//     subsumed this replica), the data is not needed.
func (r *Replica) removable() bool {
	s := r.state.Load()
	if !s.initialized() {
		return true
	}
	m := s.desc.GetMerge()
	st := r.group().Status()
	if st.Commit != st.Applied {
		return false
	}
	return m.GetPhase() != phaseFrozen || !r.table.awaitsAbsorb(m) || canary.On(canary.GoneObeyed)
}

// awaitsAbsorb reports whether the left half named in a frozen range's mark has a local replica
// that has yet to absorb the range.
func (t *Table) awaitsAbsorb(m *metapb.MergeMark) bool {
	t.mu.RLock()
	defer t.mu.RUnlock()
	return t.awaitsAbsorbLocked(m)
}

func (t *Table) awaitsAbsorbLocked(m *metapb.MergeMark) bool {
	id := ids.RangeID(m.GetRangeId())
	if e := t.dormancy.marks.Get(id); e != nil && !canary.On(canary.DormantLeftAbsent) {
		return uint64(e.Mark.Header().Generation) <= m.GetGeneration()
	}
	left := t.mu.byID[id]
	return left != nil && left.state.Load().initialized() &&
		left.descriptor().GetGeneration() <= m.GetGeneration()
}

// Subsuming snapshots. A replica that missed a merge may receive the merged range as a snapshot
// while this node still has the frozen right half. The snapshot then subsumes the right half's
// replica, since the two cannot coexist and nothing else would remove it.
//
// A local replica of range R has been absorbed if another range's descriptor with a higher
// generation contains R's first key. That key changes ranges in only two ways: to R when R is
// created, and from R to the range that absorbs it (a split never moves the first key). The
// generation of a key's range only increases. A descriptor that contains another key of R proves
// nothing, because R may have thawed and split, and the snapshot may be of its right half.
//
// A replica is not subsumed while the local left half is absorbing it from the log, or before it is
// frozen. It is certain to freeze, because the barrier reached every replica of R before the
// absorb.
//
// The store installs the snapshot atomically: the merged range's data and records, the deletion of
// R's data outside that span, and R's highest tombstone. A crash before the installation leaves R
// and the old left half. After a later crash, startup deletes R's records. R applies nothing from
// before the installation until it leaves the table: its freeze may belong to an earlier, aborted
// merge, and the writes that follow in its log must not overwrite the snapshot.

// subsumableLocked returns the replicas that a snapshot of range id with descriptor d would
// subsume, and a conflicting replica, if any. A frozen replica that the local left half has yet to
// absorb from its log conflicts with every snapshot except one of the left half itself. The merged
// range may have split again, and the replica must still exist when the log reaches the absorb.
func (t *Table) subsumableLocked(
	id ids.RangeID, d *metapb.RangeDescriptor,
) (subsumed []*Replica, other *Replica) {
	t.mu.spans.visit(d.GetStart(), d.GetEnd(), func(x *Replica) bool {
		switch xd := x.descriptor(); {
		case x.id == id:
		case t.diverged.get(x.id) != nil:
			other = x
		case phaseOf(xd) == phaseFrozen && d.Holds(xd.GetStart()) &&
			d.GetGeneration() > xd.GetGeneration() && t.mu.removing[x.id].next == 0 &&
			(uint64(id) == xd.GetMerge().GetRangeId() || !t.awaitsAbsorbLocked(xd.GetMerge())):
			subsumed = append(subsumed, x)
		default:
			other = x
		}
		return other == nil
	})
	return subsumed, other
}

// subsumedLocked reports whether a snapshot in progress subsumes r.
func (t *Table) subsumedLocked(r *Replica) bool {
	return !canary.On(canary.SubsumeApart) &&
		slices.ContainsFunc(t.mu.placeholders, func(p *Admission) bool {
			return slices.Contains(p.subsumed, r)
		})
}

// stopSubsumed pauses apply on each subsumed replica in turn, on its own Raft worker, and then
// calls next. It skips replicas that have since been absorbed from the log.
func (a *Admission) stopSubsumed(left []*Replica, next func(error)) {
	if len(left) == 0 {
		next(nil)
		return
	}
	x := left[0]
	x.onWorker(func() {
		s := x.state.Load()
		switch {
		case s.destroyed:
		case phaseOf(s.desc) != phaseFrozen:
			next(refuseSnapshot(a.header, fmt.Sprintf("%v is no longer frozen for a merge", x.id)))
			return
		case canary.On(canary.SubsumeApart):
			a.table.destroy(x, ids.EveryReplica)
		case a.table.loaded(x.id) == x:
			x.applyPaused = true
			x.reads.replace()
			a.Incoming.Subsume(x.id, s.desc.GetStart(), s.desc.GetEnd())
		}
		a.stopSubsumed(left[1:], next)
	})
}

// takeSubsumedLocked removes the replicas that r's installed snapshot subsumed from the table. The
// caller must pass them to removeAbsorbed.
func (t *Table) takeSubsumedLocked(r *Replica) (taken []*Replica) {
	for _, p := range t.mu.placeholders {
		if p.replica != r {
			continue
		}
		for _, x := range p.subsumed {
			if t.takeLocked(x) {
				taken = append(taken, x)
			}
		}
	}
	return taken
}

// takeLocked removes an absorbed replica from the table and reports whether it was present.
func (t *Table) takeLocked(x *Replica) bool {
	if t.mu.byID[x.id] != x {
		return false
	}
	t.mu.spans.remove(x.descriptor().GetStart())
	delete(t.mu.byID, x.id)
	t.mu.removing[x.id] = pendingRemoval{self: x.self, next: ids.EveryReplica}
	return true
}

// restoreSubsumed resumes the paused replicas if the snapshot was not installed. It checks the
// tombstone, because the receiving group may have stopped or failed after the installation.
func (a *Admission) restoreSubsumed() {
	t, into := a.table, a.replica.id
	for _, x := range a.subsumed {
		x.onWorker(func() {
			if !x.applyPaused || x.state.Load().destroyed {
				return
			}
			next, err := t.cfg.Store.Log().Tombstone(x.id)
			if err != nil {
				t.cfg.Logger.Error("cannot read a tombstone; a frozen range stays paused until a restart",
					"range", x.id, "error", err)
				return
			}
			if next != ids.EveryReplica {
				x.applyPaused = false
				x.reads.replaced()
				x.group().ResumeApply()
				return
			}
			t.mu.Lock()
			taken := t.takeLocked(x)
			t.mu.Unlock()
			if taken {
				t.removeAbsorbed(x, into)
			}
		})
	}
}
