package ranges

import (
	"cmp"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// A range has diverged when it has lost committed entries because of a disk rollback (package
// multiraft detects this). Its replicas halt on every node that learns of the divergence, and stay
// halted across restarts. Their data is never removed automatically, whether by a snapshot, a
// successor replica or a removal notice, because each replica may hold the only copy of an
// acknowledged write.
//
// If ranges were split or merged after the rollback, ranges from two histories can hold the same
// keys. These count as diverged too (diverged_splitbrain.go).
//
// For loss-of-quorum recovery (diverged_recovery.go), an administrator inspects the replicas
// (diverged_read.go) and chooses a survivor (Table.Recover). The survivor restarts as the range's
// only replica, with a replica ID, generation and term above any that another replica knows, so it
// cannot be mistaken for its former self. Its unapplied log entries are applied, since they may
// have been acknowledged. The placement driver then adds replicas. The other replicas stay
// untouched until the administrator removes them (Table.Drop).
//
// The descriptor counts recoveries, and each divergence report carries that count, so a report from
// before the last recovery has no effect.

// divergences tracks the diverged replicas on this node.
type divergences struct {
	mu      sync.Mutex
	byRange map[ids.RangeID]*metapb.Contest // the values are immutable
	// recovering maps each range under recovery to the callers waiting for the result.
	recovering map[ids.RangeID][]func(error)
	hold       atomic.Uint64 // see Table.HoldForRecovery
}

// begin registers answer and reports whether the caller should start the recovery. If one is
// already running, answer receives its result, because a caller that sees success may go on to
// remove the other replicas.
func (c *divergences) begin(id ids.RangeID, answer func(error)) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.recovering == nil {
		c.recovering = make(map[ids.RangeID][]func(error))
	}
	waiting := c.recovering[id]
	c.recovering[id] = append(waiting, answer)
	return len(waiting) == 0
}

// end delivers the result of a recovery to all waiting callers.
func (c *divergences) end(id ids.RangeID, err error) {
	c.mu.Lock()
	waiting := c.recovering[id]
	delete(c.recovering, id)
	c.mu.Unlock()
	for _, answer := range waiting {
		answer(err)
	}
}

func (c *divergences) get(id ids.RangeID) *metapb.Contest {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.byRange[id]
}

// put records a divergence and reports whether it is new.
func (c *divergences) put(m *metapb.Contest) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	id := ids.RangeID(m.GetRangeId())
	if c.byRange == nil {
		c.byRange = make(map[ids.RangeID]*metapb.Contest)
	}
	if c.byRange[id] != nil {
		return false
	}
	c.byRange[id] = m
	return true
}

func (c *divergences) forget(id ids.RangeID) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.byRange, id)
}

// Diverged returns the divergences that have halted local replicas, ordered by range ID.
func (t *Table) Diverged() []*metapb.Contest {
	c := &t.diverged
	c.mu.Lock()
	defer c.mu.Unlock()
	list := make([]*metapb.Contest, 0, len(c.byRange))
	for _, m := range c.byRange {
		list = append(list, m)
	}
	slices.SortFunc(list, func(a, b *metapb.Contest) int {
		return cmp.Compare(a.GetRangeId(), b.GetRangeId())
	})
	return list
}

// Superseded reports whether a diverged range is known to have been recovered from another replica.
func (t *Table) Superseded(id ids.RangeID) bool {
	m := t.diverged.get(id)
	return m.GetSuperseded() || m.GetRival().GetSettled() > m.GetSettled()
}

// Supersede durably records that the range has been recovered on another node.
func (t *Table) Supersede(id ids.RangeID) {
	if m := t.diverged.supersede(id); m != nil {
		t.persistDivergence(m)
	}
}

// supersede marks a divergence as superseded and returns it, or returns nil if nothing changed.
func (c *divergences) supersede(id ids.RangeID) *metapb.Contest {
	c.mu.Lock()
	defer c.mu.Unlock()
	m := c.byRange[id]
	if m == nil || m.GetSuperseded() {
		return nil
	}
	m = proto.CloneOf(m)
	m.Superseded = true
	c.byRange[id] = m
	return m
}

// OnDivergence records that a local replica has detected a divergence and halted. The host calls it
// on the range's Raft worker.
func (t *Table) OnDivergence(m *metapb.Contest) {
	r := t.replica(ids.RangeID(m.GetRangeId()))
	switch {
	case r == nil && ids.ReplicaID(m.GetLacks().GetReplicaId()) == ids.EveryReplica:
		t.queueLateNotice(m) // the range was merged away, so notify only its leftover replica
		return
	case r == nil:
		return
	}
	m = proto.CloneOf(m)
	m.Settled, m.FoundMillis = r.descriptor().GetSettled(), t.cfg.Physical.Wall()
	if t.diverged.put(m) {
		t.persistDivergence(m)
		t.cfg.OnDivergence(m)
	}
}

// HandleDivergence halts the local replica in response to a divergence found by another node. If
// the local replica has been recovered since, it returns the recovery count instead. It is safe for
// concurrent use.
func (t *Table) HandleDivergence(m *metapb.Contest) (settled uint64) {
	r := t.replica(ids.RangeID(m.GetRangeId()))
	if r == nil || r.descriptor() == nil {
		return t.recoveredSince(m)
	}
	if m.GetSettled() == lateNotice {
		r.onWorker(func() { r.handleLateNotice(m) })
		return 0
	}
	if s := r.descriptor().GetSettled(); s > m.GetSettled() {
		return s
	}
	if m.GetRival() != nil && m.GetKnows().GetNodeId() == uint64(t.cfg.Node) {
		s := r.state.Load() // the sender does not know this replica's position
		m = proto.CloneOf(m)
		m.Knows.ReplicaId = uint64(r.self)
		m.Knows.Index, m.Knows.Term = uint64(s.applied), uint64(s.term)
	}
	t.haltDiverged(r, m)
	return 0
}

// haltDiverged records a divergence and halts its replica, unless that has happened already.
func (t *Table) haltDiverged(r *Replica, m *metapb.Contest) {
	if !t.diverged.put(m) {
		return
	}
	t.persistDivergence(m)
	// The record prevents an unload only from now on. If one came first, this loads the replica
	// again, and it starts halted.
	t.replica(r.id)
	r.onWorker(func() {
		if g := r.group(); g != nil && t.loaded(r.id) == r {
			g.HaltDiverged(m)
		}
	})
}

// recoveredSince handles a divergence report for a range with no local replica. If an administrator
// has since chosen the other history for its keys, it returns that history's recovery count, and
// otherwise 0.
func (t *Table) recoveredSince(m *metapb.Contest) uint64 {
	rival := m.GetRival()
	if len(rival.GetEnd()) == 0 {
		return 0
	}
	if r := t.find(rival.GetStart()); r != nil && t.diverged.get(r.id) == nil {
		if s := r.descriptor().GetSettled(); s > max(m.GetSettled(), rival.GetSettled()) {
			return s
		}
	}
	return 0
}

// persistDivergence writes a divergence to disk, off the Raft worker. If the node crashes first,
// the other nodes report the divergence again.
func (t *Table) persistDivergence(m *metapb.Contest) {
	id := ids.RangeID(m.GetRangeId())
	t.cfg.Execute(func() {
		if err := t.writeDivergence(id); err != nil {
			t.cfg.Logger.Error("cannot persist the divergence record; after a restart, this node will rely on other nodes to report it again",
				"range", id, "error", err)
		}
	})
}

func (t *Table) writeDivergence(id ids.RangeID) error {
	m := t.diverged.get(id)
	if m == nil {
		return nil // recovered or removed in the meantime
	}
	// Racing with a recovery is harmless: the descriptor then has a higher recovery count, so this
	// record is ignored at startup.
	return t.syncStore(func(b *store.Batch) error {
		return t.cfg.Store.State().PutDivergence(b, id, m)
	})
}

// syncStore commits what stage writes, and waits until that and all earlier commits are durable. It
// must not run on a Raft worker.
func (t *Table) syncStore(stage func(*store.Batch) error) error {
	st := t.cfg.Store
	b := st.NewBatch()
	defer b.Close()
	if err := stage(b); err != nil {
		return err
	}
	sync, err := st.CommitSync(b)
	if err != nil {
		return err
	}
	return sync.Wait()
}

// loadDivergence restores a divergence recorded before a restart.
func (t *Table) loadDivergence(s store.Stored) {
	if m := s.Divergence; m != nil && m.GetSettled() >= s.Replica.Descriptor.GetSettled() {
		t.diverged.put(m)
	}
}

// divergedResponse returns the error response for client requests to a diverged range.
func divergedResponse(m *metapb.Contest) *kv.Response {
	return unavailable(fmt.Sprintf("r%d is halted to avoid losing acknowledged writes: %s; an administrator must choose a replica: flotilla ranges diverged r%[1]d", m.GetRangeId(),
		DescribeDivergence(m)))
}
