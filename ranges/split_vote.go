package ranges

import (
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A node may need to vote for a replica that does not exist on it yet.
//
// The right half of a split starts with the left half's voters, and each node creates its replica
// when it applies the split. A majority may never do so: for example, one node receives a snapshot
// of the left half from after the split, and another fails before learning of the split and is
// replaced. The remaining replicas would have all the data but never a quorum.
//
// Raft needs no data to vote. If a node receives vote requests for a missing replica for long
// enough, it therefore creates the replica uninitialized. The replica votes and then waits for a
// snapshot from the leader that it helped to elect. To Raft it is indistinguishable from a replica
// that was created normally and has received nothing since:
//
//   - Every candidate has the initial log prefix that this replica lacks. An uninitialized replica
//     never campaigns, because the configuration is part of the data.
//   - The replica has never acknowledged an entry. It has either been a voter since the split, or
//     was promoted from a learner that had the data on disk (Replica.caughtUp). A replica's data is
//     never removed without a tombstone (Table.erase, Replica.applyAbsorb,
//     store.IncomingSnapshot.Subsume), and its ID is never reused. A wiped or rolled-back store
//     cannot rejoin under its old identity (store.Identity). Raft's safety argument thus holds
//     across any later membership changes, splits and merges: every election quorum includes a
//     replica that committed a given entry, and that replica refuses a candidate without it.
//   - The replica never forgets its vote. The vote is in the hard state, which survives restarts
//     and the replica's withdrawal. If a split or snapshot later creates the replica, it inherits
//     the hard state (store.Log.InitialGroup, store.IncomingSnapshot.Install). Only a tombstone
//     deletes it, and that also retires the ID.
//   - No lease depends on the replica, because an uninitialized replica makes no promise to its
//     leader (package multiraft).
//
// There is at most one such replica per range with a voter on this node. If it has been removed
// from its range, it finds out by querying its peers. After a restart only its hard state, about 20
// bytes, remains until the range places another replica here.

// OnCandidate creates an uninitialized replica self of range id after a candidate has persistently
// requested its vote. It does nothing if the replica was removed or a split is creating it. The
// host calls it on the range's Raft worker.
func (t *Table) OnCandidate(id ids.RangeID, self ids.ReplicaID) {
	t.mu.Lock()
	defer t.mu.Unlock()
	_, leaving := t.mu.removing[id]
	_, comes := t.mu.creating[id]
	next, err := t.cfg.Store.Log().Tombstone(id)
	slept := t.dormancy.marks.Get(id) != nil && !canary.On(canary.CandidateIgnoresMark)
	if leaving || comes || slept || t.mu.byID[id] != nil || err != nil || self < next {
		return
	}
	r := newReplica(t, id, self, &state{})
	// Add the group under the lock, because any goroutine that finds the replica in the table may
	// remove its group.
	if t.addGroup(r, false) == nil { // otherwise the host is stopping
		t.mu.byID[id] = r
	}
}

// clearForSplit is called before a split stages its right half. It reports whether the split must
// wait for an uninitialized group of that range to stop on this node. That group may be updating
// the hard state concurrently, in which case InitialGroup would keep an older one and the right
// half could vote twice in a term. If it returns false, only this split can create the right half's
// replica until the split is published.
func (t *Table) clearForSplit(parent *Replica, right *metapb.RangeDescriptor) (wait bool) {
	id := ids.RangeID(right.GetRangeId())
	t.mu.Lock()
	defer t.mu.Unlock()
	if d, leaving := t.mu.removing[id]; leaving && d.self == 0 {
		return true
	}
	x := t.mu.byID[id]
	if x != nil && x.self <= parent.self && !x.state.Load().initialized() {
		t.withdrawLocked(x, right.GetStart())
		return true
	}
	t.mu.creating[id] = struct{}{}
	return false
}

// withdrawLocked removes an uninitialized replica but keeps its hard state, so that it can be
// recreated with the same ID. The hard state must not be reused until the group has stopped
// updating it. A split that would create the replica, with start as its split key, waits until
// then.
func (t *Table) withdrawLocked(x *Replica, start []byte) {
	delete(t.mu.byID, x.id)
	t.mu.removing[x.id] = pendingRemoval{}
	t.host.RemoveGroup(x.id, func() {
		x.continuations.close()
		t.mu.Lock()
		delete(t.mu.removing, x.id)
		t.mu.Unlock()
		if parent, _ := t.peek(start, false); parent != nil {
			if g := parent.raft.Load(); g != nil {
				g.ResumeApply()
			}
		}
	})
}
