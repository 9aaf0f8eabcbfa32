package multiraft

import (
	"errors"
	"fmt"

	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/store"
)

// errAppliedNone is reported when StateMachine.Apply returns neither progress nor an error.
var errAppliedNone = errors.New("state machine returned no error but an invalid count of applied entries")

// stagedApply describes one group's entries in the apply batch.
type stagedApply struct {
	group    *Group
	index    ids.Index
	term     uint64
	response *raftpb.Message // nil if more entries from the same message follow
}

// fullApplyBatch is the size at which the next group gets a new batch. Pebble reuses no buffer
// above 1 MiB, so a larger batch would be allocated and regrown each time.
const fullApplyBatch = 256 << 10

// apply applies the committed entries of all groups, in as few batches as possible. They need not
// be synced: the entries are durable, and the applied index is written with the state, so after a
// restart each group resumes from there.
func (s *worker) apply() {
	if len(s.applies) == 0 || s.host.failure.Load() != nil {
		return
	}
	s.applyBegan = s.host.Now()
	b := s.host.cfg.Store.NewBatch()
	for i := range s.applies {
		if b.Len() > fullApplyBatch {
			s.commitWithTruncations(b)
			b = s.host.cfg.Store.NewBatch()
		}
		b = s.applyGroup(b, s.applies[i].group, s.applies[i].msg)
		s.applies[i] = storageWork{}
	}
	s.applies, s.resumed = s.applies[:0], false
	s.commitWithTruncations(b)
}

func (s *worker) commitWithTruncations(b *store.Batch) {
	for i := range s.staged {
		s.staged[i].group.stageTruncation(b, s.staged[i].index)
	}
	s.commitApplied(b)
}

// applyGroup stages one group's entries and returns the batch for the next group, which is a new
// one if a structural entry forced a commit.
func (s *worker) applyGroup(b *store.Batch, g *Group, m *raftpb.Message) *store.Batch {
	if len(g.parked) > 0 || g.installs() {
		g.park(m, m.GetEntries())
		return b
	}
	if s.resumed && s.hasStaged(g) {
		// After ResumeApply, a pass may have several messages for the same group. Commit first, so
		// that the StateMachine publishes the result of the previous one.
		s.commitApplied(b)
		b = s.host.cfg.Store.NewBatch()
	}
	entries := m.GetEntries()
	for len(entries) > 0 && g.live() && !g.stopped.Load() {
		mark := b.Mark()
		b.ReadFrom(g.log)
		n, err := g.cfg.Machine.Apply(b, entries)
		if n == 0 && errors.Is(err, ErrNotYet) {
			g.park(m, entries)
			return b
		}
		if err == nil && (n <= 0 || n > len(entries)) {
			err = errAppliedNone
		}
		if err != nil {
			g.halt("apply", fmt.Errorf("apply entries from %d: %w", entries[0].GetIndex(), err))
			return s.rewind(b, mark)
		}
		s.metrics.entriesApplied.Add(uint64(n))
		last := entries[n-1]
		entries = entries[n:]
		st := stagedApply{group: g, index: ids.Index(last.GetIndex()), term: last.GetTerm()}
		if len(entries) == 0 {
			if responses := m.GetResponses(); len(responses) > 0 {
				st.response = responses[0]
			}
			s.staged = append(s.staged, st)
			return b
		}
		s.staged = append(s.staged, st)
		s.commitApplied(b)
		b = s.host.cfg.Store.NewBatch()
	}
	return b
}

// rewind rolls b back to a mark, returning a new batch and closing b. Writes staged by a failed
// Apply must not be committed without their applied index, but the other groups' writes must be
// kept.
func (s *worker) rewind(b *store.Batch, m store.Mark) *store.Batch {
	fresh, err := b.Rewind(m)
	if err != nil {
		s.host.fail(fmt.Errorf("rewind apply batch: %w", err))
	}
	return fresh
}

// commitApplied commits the apply batch and notifies the groups.
func (s *worker) commitApplied(b *store.Batch) {
	if !b.Empty() {
		if err := s.host.cfg.Store.CommitNoSync(b); err != nil {
			s.host.fail(fmt.Errorf("write applied state: %w", err))
		}
	}
	b.Close()
	staged := s.staged
	s.staged = nil
	for i := range staged {
		if s.host.failure.Load() == nil {
			staged[i].finish()
		}
		staged[i] = stagedApply{}
	}
	s.staged = staged[:0]
}

// finish notifies Raft and then the StateMachine that entries are applied. Raft goes first so that
// Applied can propose a configuration change, which Raft rejects while an earlier one is unapplied.
func (st *stagedApply) finish() {
	g := st.group
	if st.index <= g.applied {
		invariant.Failf("range %d applied index %d after index %d", g.cfg.Range, st.index, g.applied)
	}
	ownTerm := st.term != g.appliedTerm
	g.applied, g.appliedTerm = st.index, st.term
	if ownTerm {
		g.publishLease() // R8: no lease until an entry of the leader's term is applied
	}
	if st.response != nil && g.live() {
		_ = g.rn.Step(st.response)
		g.worker.queue(g)
	}
	g.cfg.Machine.Applied()
	g.publishTrailing()
	g.releaseReads()
}
