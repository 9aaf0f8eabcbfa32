package ranges

import (
	"errors"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/multiraft"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

func (w *world) wantCommand(o *metapb.Order, kind error) {
	w.t.Helper()
	if err := w.command(o); !errors.Is(err, kind) {
		w.t.Errorf("command %v: got %v, want %v", o, err, kind)
	}
}

func TestRemovedReplicaLeavesATombstoneThatOutlivesACrash(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	l.put("k", "v")
	if l.id == 3 {
		w.transfer(2, 1)
		l = w.nodes[1]
	}
	old := w.nodes[3].table.replica(2)
	w.removeReplica(2, old.self)
	w.tick(30)
	gone := func() {
		t.Helper()
		if w.nodes[3].table.replica(2) != nil {
			t.Fatal("the removed replica was not deleted")
		}
		next, err := w.nodes[3].store.Log().Tombstone(2)
		must(t, err)
		if next <= old.self {
			t.Fatalf("tombstone %d of replica %d", next, old.self)
		}
	}
	gone()
	must(t, w.nodes[3].store.Sync())
	w.nodes[3].crash()
	w.nodes[3].restart()
	w.tick(20)
	gone()
	_, err := w.nodes[3].table.AdmitSnapshot(&metapb.SnapshotHeader{
		RangeId: 2, ToReplica: uint64(old.self), Applied: &metapb.AppliedState{},
		Descriptor_: &metapb.RangeDescriptor{
			RangeId: 2, Start: key(""), End: key("z"),
			Replicas: []*metapb.Replica{{NodeId: 3, ReplicaId: uint64(old.self)}},
		},
	})
	if !errors.Is(err, ErrSnapshotRefused) {
		t.Fatalf("snapshot for the removed replica: %v", err)
	}
	// A new replica with a new ID may be added.
	if id := w.addVoter(2, 3); id <= old.self {
		t.Fatalf("replica id %d after %d", id, old.self)
	}
	w.tick(5)
	w.check()
	l.put("k", "w")
}

// Bug classes 5, 8 and 19: a replica that was removed while its node was down,
// and added again under a new ID.
func TestReplicaThatMissedItsRemovalIsReplacedByItsSuccessor(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	if l.id == 3 {
		w.transfer(2, 1)
		l = w.nodes[1]
	}
	old := w.nodes[3].table.replica(2).self
	w.nodes[3].down = true
	w.removeReplica(2, old)
	l.put("k", "while away")
	w.split(2, "m")
	w.nodes[3].down = false
	must(t, w.command(&metapb.Order{
		RangeId: 2, Kind: metapb.OrderKind_ORDER_KIND_ADD_LEARNER, NodeId: 3,
	}))
	w.tick(60)
	now := w.nodes[3].table.replica(2)
	if now == nil || now.self <= old || !now.state.Load().initialized() {
		t.Fatalf("no successor of replica %d: %+v", old, now)
	}
	w.check()
}

func TestVoterDiscoversMissedRemoval(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	if l.id == 3 {
		w.transfer(2, 1)
	}
	old := w.nodes[3].table.replica(2).self
	w.nodes[3].down = true
	w.removeReplica(2, old)
	w.nodes[3].down = false
	w.tick(60) // it campaigns and learns that it was removed
	if w.nodes[3].table.replica(2) != nil {
		t.Fatal("the removed replica was not deleted")
	}
	d, err := w.nodes[3].store.State().Replica(2)
	must(t, err)
	if d != nil {
		t.Fatal("the removed replica's data was not deleted")
	}
}

func TestCommandsAreRefusedWithAReason(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	d := w.descriptor(2)
	self := uint64(d.ReplicaOn(uint64(l.id)).GetReplicaId())
	const (
		add      = metapb.OrderKind_ORDER_KIND_ADD_LEARNER
		promote  = metapb.OrderKind_ORDER_KIND_PROMOTE
		demote   = metapb.OrderKind_ORDER_KIND_DEMOTE
		remove   = metapb.OrderKind_ORDER_KIND_REMOVE_LEARNER
		transfer = metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER
	)
	w.wantCommand(&metapb.Order{RangeId: 2, Kind: add, NodeId: 2, Generation: 1}, ErrStaleGeneration)
	w.wantCommand(&metapb.Order{RangeId: 2, Kind: add, NodeId: 2}, ErrRefused)
	w.wantCommand(&metapb.Order{RangeId: 2, Kind: demote, ReplicaId: self}, ErrRefused)
	w.wantCommand(&metapb.Order{RangeId: 2, Kind: remove, ReplicaId: self}, ErrRefused)
	w.wantCommand(&metapb.Order{RangeId: 2, Kind: promote, ReplicaId: self}, ErrRefused)
	w.wantCommand(&metapb.Order{RangeId: 2, Kind: transfer, ReplicaId: 99}, ErrRefused)
	w.wantCommand(&metapb.Order{RangeId: 2}, ErrRefused)
	w.wantCommand(&metapb.Order{RangeId: 2, Kind: transfer, ReplicaId: self}, nil)
	l.put("k", "still works")
}

// Bug class 18: leadership is never transferred to a replica that lags or needs a snapshot.
func TestTransferToALaggingReplicaIsRefused(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	lag := w.nodes[l.id%3+1]
	lag.down = true
	for range 2 * maxLag {
		l.put("k", "v")
	}
	w.tick(3)
	w.wantCommand(&metapb.Order{
		RangeId: 2, Kind: metapb.OrderKind_ORDER_KIND_TRANSFER_LEADER, NodeId: uint64(lag.id),
	}, ErrLagging)
	lag.down = false
	w.tick(20)
	w.transfer(2, lag.id)
}

// Loss-of-quorum recovery skips ranges that report a leader. The target of a transfer that failed
// must not count as one.
func TestRangeWithoutQuorumReportsNoLeaderAfterAFailedTransfer(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	target, other := w.nodes[l.id%3+1], w.nodes[(l.id+1)%3+1]
	target.down, other.down = true, true
	r := l.table.replica(2)
	r.setTransferee(ids.ReplicaID(r.descriptor().ReplicaOn(uint64(target.id)).GetReplicaId()))
	w.tick(100)
	var info *adminpb.RangeInfo
	l.table.Describe(2, func(_ *adminpb.ReplicaInfo, i *adminpb.RangeInfo, _ bool) { info = i })
	w.tick(1)
	if info == nil || info.GetLeaderNode() != 0 {
		t.Errorf("the range is described as %v, want no leader", info)
	}
}

// If the leader of a joint configuration fails, the next leader leaves that configuration.
func TestNextLeaderLeavesTheJointConfiguration(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 4, nil)
	w.bootstrap()
	w.addVoter(2, 2)
	w.addVoter(2, 3)
	must(t, w.command(&metapb.Order{
		RangeId: 2, Kind: metapb.OrderKind_ORDER_KIND_ADD_LEARNER, NodeId: 4,
	}))
	w.tick(10)
	l := w.leader(2)
	// The entry that leaves the joint configuration is never sent.
	w.drop = func(from, _ ids.NodeID, m *multiraft.Message) bool {
		return from == l.id && m.Range == 2 && l.table.replica(2).descriptor().IsJoint() &&
			len(m.Raft.GetEntries()) > 0
	}
	id := w.descriptor(2).ReplicaOn(uint64(4)).GetReplicaId()
	must(t, w.command(&metapb.Order{
		RangeId: 2, Kind: metapb.OrderKind_ORDER_KIND_PROMOTE, ReplicaId: id,
	}))
	w.tick(2)
	l.down = true
	w.drop = nil
	for range 100 {
		w.tick(1)
		if n := w.leader(2); n != l && !w.descriptor(2).IsJoint() {
			break
		}
	}
	if w.descriptor(2).IsJoint() || w.descriptor(2).ReplicaOn(uint64(4)).GetRole() != roleVoter {
		t.Fatalf("descriptor %v", w.descriptor(2))
	}
	l.down = false
	w.tick(20)
	w.check()
}

// Bug classes 5 and 21: a snapshot of the right half before, during and after
// the local split.
func TestSnapshotOfTheRightHalfWaitsForTheLocalSplit(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	slow := w.nodes[l.id%3+1]
	for _, k := range []string{"a", "b", "y", "z"} {
		l.put(k, "v")
	}
	w.drop = func(_, to ids.NodeID, m *multiraft.Message) bool {
		return to == slow.id && m.Range == 2
	}
	_, right := w.split(2, "m")
	id := ids.RangeID(right.GetRangeId())
	rs, err := l.store.State().Replica(id)
	must(t, err)
	h := &metapb.SnapshotHeader{
		RangeId: uint64(id), FromNode: uint64(l.id), RaftTerm: 9,
		ToReplica:   right.ReplicaOn(uint64(slow.id)).GetReplicaId(),
		Descriptor_: rs.Descriptor, Applied: rs.Applied,
	}
	if _, err := slow.table.AdmitSnapshot(h); !errors.Is(err, ErrSnapshotRefused) {
		t.Fatalf("before the split: %v", err)
	}
	if slow.table.replica(id) != nil {
		t.Fatal("a refused snapshot created a replica")
	}
	l.put("y", "w")
	w.drop = nil
	w.tick(30)
	if slow.table.replica(id) == nil {
		t.Fatal("the right half was not created")
	}
	h.LogBase = rs.Applied.GetIndex()
	if _, err := slow.table.AdmitSnapshot(h); !errors.Is(err, ErrSnapshotRefused) {
		t.Fatalf("although the log is enough: %v", err)
	}
	h.LogBase += 100
	// after the split the snapshot is admitted, and Raft decides whether to use it
	a, err := slow.table.AdmitSnapshot(h)
	must(t, err)
	if _, err := slow.table.AdmitSnapshot(h); !errors.Is(err, ErrSnapshotRefused) {
		t.Fatalf("second snapshot for the same range: %v", err)
	}
	a.Abandon()
	if slow.table.replica(id) == nil {
		t.Fatal("abandoning a snapshot deleted the replica")
	}
	w.check()
}

func TestAbandonedSnapshotLeavesNoReplica(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 2, nil)
	w.bootstrap()
	w.noSnaps = true
	must(t, w.command(&metapb.Order{
		RangeId: 2, Kind: metapb.OrderKind_ORDER_KIND_ADD_LEARNER, NodeId: 2,
	}))
	rs, err := w.nodes[1].store.State().Replica(2)
	must(t, err)
	a, err := w.nodes[2].table.AdmitSnapshot(&metapb.SnapshotHeader{
		RangeId: 2, ToReplica: 2, Descriptor_: rs.Descriptor, Applied: rs.Applied,
	})
	must(t, err)
	a.Abandon()
	w.runUntilIdle()
	if n, _ := w.nodes[2].table.Counts(); n != 0 {
		t.Fatalf("%d replicas", n)
	}
	w.noSnaps = false
	w.tick(60)
	if n, _ := w.nodes[2].table.Counts(); n != 1 {
		t.Fatal("the learner was never created")
	}
	w.maintain(2)
	f := w.nodes[1].lastReport(2)
	if len(f.GetCaughtUp()) != 1 {
		t.Fatalf("the report does not show that the learner caught up: %v", f)
	}
	w.check()
}

// The store may install a snapshot before the replica is notified. Removing the replica at that
// point must delete the snapshot's data.
func TestAReplicaThatIsRemovedDuringItsSnapshotLeavesNothing(t *testing.T) {
	t.Parallel()
	w := newWorld(t, 2, nil)
	w.bootstrap()
	w.nodes[1].put("k", "v")
	n := w.nodes[2]
	n.holdJobs = true
	must(t, w.command(&metapb.Order{
		RangeId: 2, Kind: metapb.OrderKind_ORDER_KIND_ADD_LEARNER, NodeId: 2,
	}))
	for i := 0; i < 60 && len(n.jobs) == 0; i++ {
		w.tick(1)
	}
	r := n.table.replica(2)
	if len(n.jobs) == 0 || r == nil {
		t.Fatal("setup failed: no snapshot is being installed")
	}
	w.noSnaps = true
	n.table.destroy(r, r.self+1)
	w.runUntilIdle() // the removal waits for the install
	jobs := n.jobs
	n.jobs, n.holdJobs = nil, false
	for _, job := range jobs {
		job()
	}
	w.runUntilIdle()
	left, err := mvcc.Compute(n.store.State().DB(), []byte{kv.UserPrefix}, []byte{kv.EndPrefix})
	must(t, err)
	if left.Stats != (mvcc.Stats{}) || len(n.table.mu.removing) > 0 || len(n.table.mu.placeholders) > 0 {
		t.Fatalf("%+v is left; removing %v, receiving %v", left.Stats, n.table.mu.removing,
			n.table.mu.placeholders)
	}
}

// Bug class 6: a read is in progress when its replica is destroyed.
func TestReadOfADestroyedReplicaFails(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	l.put("k", "v")
	l.holdJobs = true
	get := l.start(&kv.Request{Verb: kv.VerbGet, Key: key("k")})
	w.runUntilIdle()
	held := l.jobs
	l.jobs = nil
	l.table.destroy(l.table.replica(2), 99)
	w.runUntilIdle()
	for _, job := range held {
		job()
	}
	wantCode(t, get.resp, kv.CodeNotLeader)
	wantCode(t, l.start(&kv.Request{Verb: kv.VerbGet, Key: key("k")}).resp, kv.CodeWrongRange)
}

// A voter has a split in its log and has not learned that the split is committed. If the
// voter leaves the range then, the right half is never created on its node, and may never
// have a majority.
func TestDemotionWaitsUntilRightHalfIsCreated(t *testing.T) {
	t.Parallel()
	w := threeNodes(t, nil)
	l := w.leader(2)
	away := w.nodes[l.id%3+1]
	w.tick(10)
	split := uint64(l.table.replica(2).state.Load().applied) + 1
	w.drop = func(_, to ids.NodeID, m *multiraft.Message) bool {
		return to == away.id && m.Range == 2 && m.Raft != nil && m.Raft.GetCommit() >= split
	}
	_, d := w.split(2, "m")
	right := ids.RangeID(d.GetRangeId())
	left := w.descriptor(2)
	demote := &metapb.Order{
		RangeId: 2, Kind: metapb.OrderKind_ORDER_KIND_DEMOTE, Generation: left.GetGeneration(),
		ReplicaId: left.ReplicaOn(uint64(away.id)).GetReplicaId(),
	}
	w.wantCommand(demote, ErrLagging)
	w.drop = nil
	w.tick(5)
	must(t, w.command(demote))
	if r := away.table.replica(right); r == nil || !r.state.Load().initialized() {
		t.Fatal("the right half was not created on the node")
	}
}
