package ranges

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/dormant"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/store"
)

// RecoveryFloor holds the starting values for a recovered replica. Each is higher than any value
// known to a replica of the range.
type RecoveryFloor struct {
	Generation uint64
	Replica    ids.ReplicaID
	Term       ids.Term
	Recoveries uint64
	// RaiseThreshold makes Table.Recover raise the GC threshold to the present.
	RaiseThreshold bool
	// Mode replaces an older mode, before the range serves its first request.
	Mode *metapb.RangeMode
}

// RecoveryFloorOf converts the starting values that a planner has chosen.
func RecoveryFloorOf(a *adminpb.SettleAbove) RecoveryFloor {
	return RecoveryFloor{
		Generation: a.GetGeneration(), Replica: ids.ReplicaID(a.GetReplicaId()),
		Term: ids.Term(a.GetTerm()), Recoveries: a.GetSettled(),
		RaiseThreshold: a.GetRaiseThreshold(), Mode: a.GetMode(),
	}
}

// ErrNotDiverged is returned for an attempt to recover or drop a replica that may still be serving.
var ErrNotDiverged = errors.New("this replica has not diverged")

// Recover performs loss-of-quorum recovery: it makes the local replica the range's only member. The
// caller must ensure that the other replicas cannot elect a leader. A replica that has a leader is
// refused, and so is a dormant one with a live majority. answer is called once, on the range's Raft
// worker or before Recover returns. Concurrent calls for one range share the result.
//
// Clients may have seen writes that the replica lacks, so a keyspace continues at a revision that
// it has never issued, as in Table.Rebuild.
func (t *Table) Recover(id ids.RangeID, a RecoveryFloor, answer func(error)) {
	if !t.diverged.begin(id, answer) {
		return
	}
	done := func(err error) { t.diverged.end(id, err) }
	if _, e := t.peekID(id); e != nil && t.dormancy.marks.MayElect(e) {
		done(fmt.Errorf("recover %v: %w", id, ErrNotDiverged))
		return
	}
	r := t.replica(id)
	switch {
	case r == nil || r.descriptor() == nil:
		done(fmt.Errorf("recover %v: %w", id, ErrNoReplica))
		return
	case t.diverged.get(id) == nil && r.hasOrHadLeader():
		done(fmt.Errorf("recover %v: %w", id, ErrNotDiverged))
		return
	}
	fork, err := t.forkAfter(0)
	if err != nil {
		done(fmt.Errorf("recover %v: %w", id, err))
		return
	}
	t.restart(r, func(old *Replica) ([]*store.ReplicaState, error) {
		rs, err := t.writeRecovered(old, a, fork)
		return []*store.ReplicaState{rs}, err
	}, done)
}

// hasOrHadLeader reports whether the replica knows a leader, or has left the table, as it does on
// its leader's notice.
func (r *Replica) hasOrHadLeader() bool {
	s := r.state.Load()
	return s.lead.leader != 0 || s.destroyed
}

// restart stops a replica, and starts those that write puts in its place. write and done run on the
// Raft worker, after the old group has been removed.
func (t *Table) restart(
	old *Replica, write func(old *Replica) ([]*store.ReplicaState, error), done func(error),
) {
	replace := func() error {
		if t.replica(old.id) != old {
			return ErrNoReplica
		}
		t.retire(old)
		created, err := write(old)
		if err != nil {
			return err
		}
		return t.startRecovered(old, created)
	}
	// The replica stays in the table in the meantime, which keeps its span reserved.
	t.host.RemoveGroup(old.id, func() {
		if err := replace(); err != nil {
			t.cfg.Logger.Error("cannot recover a range; restarting the node will restore the replica to its previous state",
				"range", old.id, "error", err)
			done(fmt.Errorf("recover %v: %w", old.id, err))
			return
		}
		done(nil)
	})
}

// startRecovered adds stored replicas to the table in place of old, which may be nil, and lets them
// campaign.
func (t *Table) startRecovered(old *Replica, created []*store.ReplicaState) (err error) {
	replicas := make([]*Replica, len(created))
	for i, rs := range created {
		replicas[i] = t.fromStore(ids.RangeID(rs.Descriptor.GetRangeId()), rs)
	}
	t.mu.Lock()
	if old != nil {
		delete(t.mu.byID, old.id)
		t.mu.spans.remove(old.descriptor().GetStart())
	}
	for _, r := range replicas {
		t.mu.byID[r.id] = r
		t.mu.spans.set(r)
	}
	t.mu.Unlock()
	for _, r := range replicas {
		t.diverged.forget(r.id)
		if r.mergeMark() != nil {
			t.revisit(r.id)
		}
		err = errors.Join(err, t.addGroup(r, true))
	}
	return err
}

// retire marks a replica as destroyed and answers its waiting requests.
func (t *Table) retire(r *Replica) {
	s := *r.state.Load()
	if s.lead.isLeader {
		t.leaders.Add(-1)
	}
	s.destroyed, s.lead = true, leadership{}
	r.publish(&s)
	r.abandon()
	r.continuations.close()
}

// writeRecovered writes the records of a recovered replica. It keeps the log and applies it first,
// because the entries were proposed under the old descriptor.
func (t *Table) writeRecovered(
	old *Replica, a RecoveryFloor, fork hlc.Timestamp,
) (*store.ReplicaState, error) {
	st := t.cfg.Store
	writes, s, err := t.unappliedWrites(old.id, old.state.Load())
	if err != nil {
		return nil, err
	}
	d := proto.CloneOf(s.desc)
	markRecovered(d)
	if phaseOf(d) == phaseIntended {
		// The state of the right half is unknown, so abort the merge and let it continue alone.
		d.Merge.Phase = phaseAborted
	} else if right := t.find(d.GetEnd()); right != nil {
		// The right neighbor may be frozen for a merge that this replica never saw. It thaws only
		// when this descriptor shows the merge as aborted.
		if m := right.mergeMark(); m.GetPhase() == phaseFrozen && m.GetRangeId() == uint64(old.id) {
			d.Merge = &metapb.MergeMark{
				Phase: phaseAborted, RangeId: uint64(right.id), Generation: m.GetGeneration(),
			}
		}
	}
	view, err := st.State().With(writes)
	if err != nil {
		return nil, err
	}
	b := st.NewBatch()
	defer b.Close()
	for _, w := range writes {
		err = errors.Join(err, b.ApplyRepr(w))
	}
	// A frozen range must stay equal to the replicas that its left neighbor may have absorbed.
	if a.RaiseThreshold && !s.frozen() {
		s.threshold = max(s.threshold, fork-1)
	}
	x, whole := &rebuild{t: t, fork: fork}, &adminpb.RebuildPiece{Start: d.Start, End: d.End}
	err = errors.Join(err, x.stageRows(b, view, whole, &s.data), view.Close())
	rs, stageErr := t.stageSoleVoter(b, d, s, a)
	err = errors.Join(err, stageErr,
		st.State().PutDivergence(b, old.id, nil),
		st.State().PutMark(b, old.id, ""), // a crash may have left one, which the divergence hid
		st.Log().PrepareRecovery(b, old.id, a.Term),
	)
	if err != nil {
		return nil, err
	}
	// No sync is needed: the replica cannot serve until it has voted for itself, and that vote is
	// synced after this batch.
	return rs, st.CommitNoSync(b)
}

// stageSoleVoter makes this node the only member in d, and stages d and the applied state of s.
func (t *Table) stageSoleVoter(
	b *store.Batch, d *metapb.RangeDescriptor, s *state, a RecoveryFloor,
) (*store.ReplicaState, error) {
	d.Generation, d.Settled, d.NextReplicaId = a.Generation, a.Recoveries, uint64(a.Replica)+1
	d.Replicas = []*metapb.Replica{
		{NodeId: uint64(t.cfg.Node), ReplicaId: uint64(a.Replica), Role: roleVoter},
	}
	s.adoptMode(a.Mode)
	applied := s.appliedState()
	applied.Conf = descriptor.ConfState(d)
	id, st := ids.RangeID(d.GetRangeId()), t.cfg.Store.State()
	err := errors.Join(st.PutDescriptor(b, id, a.Replica, d), st.PutApplied(b, id, applied))
	return &store.ReplicaState{Descriptor: d, Replica: a.Replica, Applied: applied}, err
}

// Drop permanently removes the local diverged replica after the range was recovered from another
// one. settled is the survivor's recovery count. If ends is true, the range itself is gone and
// other ranges own its keys. It is safe for concurrent use.
func (t *Table) Drop(id ids.RangeID, settled uint64, ends bool) error {
	m, r := t.diverged.get(id), t.replica(id)
	if m == nil || r == nil || m.GetSettled() >= settled {
		return fmt.Errorf("remove the replica of %v: %w", id, ErrNotDiverged)
	}
	next := r.self + 1
	if ends {
		next = ids.EveryReplica
		if err := t.recordLogEnd(id); err != nil {
			return err
		}
	}
	t.diverged.forget(id)
	t.destroy(r, next)
	if t.replica(id) == r {
		return fmt.Errorf("remove the replica of %v: another node has just reported the divergence again", id)
	}
	return nil
}

// Leaderless returns the first local ranges from a key on that have no known leader, in key order.
// It includes dormant ranges only if they have too few live voters.
func (t *Table) Leaderless(from []byte, limit int) []ids.RangeID {
	return t.listWithin(from, []byte{kv.EndPrefix}, limit,
		func(s *state) bool { return s.initialized() && s.lead.leader == 0 },
		func(e *dormant.Entry) bool { return !t.dormancy.marks.MayElect(e) })
}

// Late notices. A node can be down throughout a recovery and never learn of the divergence. When it
// returns, its replica has long been removed from the range, but may hold the only copy of some
// acknowledged writes. It then receives a late notice: the replica halts, reports that it was not
// chosen, and keeps its data until the administrator has salvaged it. The recovered range keeps
// serving.

// lateNotice is a sentinel recovery count that marks a divergence report as a late notice. The
// recipient substitutes its own count. If that count equals the sender's, both replicas belong to
// the chosen history, which has lost entries again. The sender's replicas then halt too, once the
// recipient reports the divergence.
const lateNotice = math.MaxUint64

// supersedes is called when a removed replica knows of a committed entry that this replica lacks.
// If the range has been recovered, it queues a late notice for the removed replica and returns
// true. The group calls it on the range's Raft worker.
func (r *Replica) supersedes(knows, lacks *metapb.Account) bool {
	if r.descriptor().GetSettled() == 0 {
		return false
	}
	r.table.queueLateNotice(&metapb.Contest{RangeId: uint64(r.id), Knows: knows, Lacks: lacks})
	return true
}

// handleLateNotice processes a late notice, which applies only to the replica that it names and not
// to a successor. It must run on the range's Raft worker.
//
// If the range was absorbed elsewhere, this replica knows more of its log than a node that took
// part in the merge. If this replica took part too, it is frozen, its log extends the absorbed one,
// and it holds nothing that the left half lacks, so it can be removed. Otherwise it may hold unique
// data, even if it is frozen: that merge may exist only in another history.
func (r *Replica) handleLateNotice(m *metapb.Contest) {
	t, g := r.table, r.group()
	if t.replica(r.id) != r || uint64(r.self) != m.GetKnows().GetReplicaId() ||
		g.HasPendingApplies() {
		// ignore the notice; if the replica still exists, it will query its peers and get another
		return
	}
	if ids.ReplicaID(m.GetLacks().GetReplicaId()) == ids.EveryReplica &&
		r.mergeMark().GetPhase() == phaseFrozen && g.Extends(m.GetLacks()) {
		t.OnGone(r.id, ids.EveryReplica)
		return
	}
	m = proto.CloneOf(m)
	m.Settled = r.descriptor().GetSettled()
	if t.diverged.put(m) {
		t.persistDivergence(m)
		g.HaltDiverged(m)
		t.cfg.OnDivergence(m)
	}
}

// recordLogEnd records the end of a range's log before its diverged replica is permanently removed,
// since a replica on an offline node may have more entries.
func (t *Table) recordLogEnd(id ids.RangeID) error {
	st := t.cfg.Store
	b := st.NewBatch()
	defer b.Close()
	err := st.Log().PutLogEnd(b, id)
	if err == nil && !b.Empty() {
		err = st.CommitNoSync(b)
	}
	if err != nil {
		return fmt.Errorf("record the log end of %v: %w", id, err)
	}
	return nil
}

func (t *Table) queueLateNotice(m *metapb.Contest) {
	m.Settled, m.FoundMillis = lateNotice, t.cfg.Physical.Wall()
	c := &t.claims
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.late == nil {
		c.late = make(map[ids.RangeID]*metapb.Contest)
	}
	c.late[ids.RangeID(m.GetRangeId())] = m
}

// takeLateNotices removes and returns the queued notices, ordered by range ID. A replica that
// misses its notice queries again.
func (c *claims) takeLateNotices() (list []*metapb.Contest) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range c.late {
		list = append(list, m)
	}
	clear(c.late)
	slices.SortFunc(list, func(a, b *metapb.Contest) int {
		return cmp.Compare(a.GetRangeId(), b.GetRangeId())
	})
	return list
}
