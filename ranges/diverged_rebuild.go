package ranges

import (
	"bytes"
	"errors"
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges/descriptor"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// This file carries out the steps of a plan for the whole cluster (recovery.NewClusterPlan). Like
// Table.Recover, a step makes a replica the only voter of its range. It can also keep only parts of
// the replica, as separate ranges, or create an empty range.
//
// A step forks the history of its keys: clients may have seen writes that the replica lacks. The
// same batch therefore ends the old history, so that nothing can continue across the fork.
//
//   - The GC threshold rises to the present. Watches, reads, transactions and backups that began
//     earlier fail as too old, and retried writes report an unknown outcome.
//   - A keyspace continues at a revision that it has never issued, which counts as compacted. So
//     does one that is created in the span later (keyspace_fork.go).
//
// The present is above all lost versions if the gone nodes have been silent for longer than their
// clocks can have been ahead, which the caller must ensure.

// ErrChanged is returned for a step of a recovery whose survey is out of date.
var ErrChanged = errors.New("the node's replicas have changed since they were surveyed")

// rebuild is one step in progress.
type rebuild struct {
	t     *Table
	req   *adminpb.RebuildRequest
	floor RecoveryFloor
	ids   []ids.RangeID // of the pieces
	fork  hlc.Timestamp // the first timestamp of the new history
}

// Rebuild carries out a step of a recovery plan. Unless it succeeds, or the store fails, it changes
// nothing. It fails with ErrNoID while the node has no range IDs. answer is called once, after the
// change is durable.
func (t *Table) Rebuild(req *adminpb.RebuildRequest, answer func(error)) {
	x := &rebuild{t: t, req: req, floor: RecoveryFloorOf(req.GetAbove())}
	durable := func(err error) {
		if err != nil {
			answer(err)
			return
		}
		// A removed replica that returned after a crash would block snapshots of the new ranges.
		t.cfg.Execute(func() { answer(t.syncStore(func(*store.Batch) error { return nil })) })
	}
	if err := x.prepare(); err != nil {
		answer(err)
		return
	}
	if req.GetSource() == nil {
		durable(x.createEmpty())
		return
	}
	id := ids.RangeID(req.GetSource().GetRangeId())
	r := t.replica(id)
	if r == nil || r.descriptor() == nil || !t.diverged.begin(id, func(error) {}) {
		answer(fmt.Errorf("rebuild %v: %w", id, ErrChanged))
		return
	}
	done := func(err error) {
		t.diverged.end(id, err)
		durable(err)
	}
	r.onWorker(func() {
		if err := x.checkSource(r); err != nil {
			done(fmt.Errorf("rebuild %v: %w", id, err))
			return
		}
		t.restart(r, x.replace, done)
	})
}

// prepare validates the pieces, and chooses their range IDs and the time of the fork.
func (x *rebuild) prepare() (err error) {
	t, pieces, source := x.t, x.req.GetPieces(), x.req.GetSource()
	if x.floor.Replica == 0 || source == nil && len(pieces) != 1 {
		return fmt.Errorf("%w: a step needs starting values, and a source or one piece", ErrRefused)
	}
	previous := []byte{kv.SystemPrefix}
	for i, p := range pieces {
		if bytes.Compare(p.GetStart(), previous) < 0 ||
			bytes.Compare(p.GetStart(), p.GetEnd()) >= 0 ||
			bytes.Compare(p.GetEnd(), []byte{kv.EndPrefix}) > 0 ||
			p.GetKeepsId() && (i > 0 || source == nil) {
			return fmt.Errorf("%w: piece %d of the step is malformed", ErrRefused, i)
		}
		previous = p.GetEnd()
		id, ok := ids.RangeID(source.GetRangeId()), true
		if !p.GetKeepsId() {
			if id, ok = t.cfg.NextRangeID(); !ok {
				return ErrNoID
			}
		}
		x.ids = append(x.ids, id)
	}
	previous = nil
	for _, row := range x.req.GetRecords() {
		key := row.GetKey()
		if len(pieces) != 1 || !bytes.Equal(pieces[0].GetStart(), []byte{kv.SystemPrefix}) ||
			bytes.Compare(key, previous) <= 0 || key[0] != kv.SystemPrefix {
			return fmt.Errorf("%w: the step's records must be those of range 1, in key order", ErrRefused)
		}
		previous = key
	}
	x.fork, err = t.forkAfter(hlc.Timestamp(x.req.GetAfter()))
	return err
}

// forkAfter returns the first timestamp of a new history: the present, or a time above after.
func (t *Table) forkAfter(after hlc.Timestamp) (fork hlc.Timestamp, err error) {
	// Update fails if the clock's durable bound is behind, whereas Now would stay in the past.
	if err = t.cfg.Clock.Update(max(after, hlc.New(t.cfg.Physical.Wall(), 0))); err == nil {
		fork, err = t.cfg.Clock.Now()
	}
	if err != nil {
		return 0, fmt.Errorf("advance the clock past the lost writes: %w", err)
	}
	return fork, nil
}

// checkSource returns an error unless a replica is as it was surveyed, and has no leader that could
// change it. It runs on the Raft worker.
func (x *rebuild) checkSource(r *Replica) error {
	now, want := r.survey(), x.req.GetSource()
	c, d := now.GetCopy(), r.descriptor()
	if c.GetError() != "" || c.GetContest() != nil || c.GetRange().GetLeaderNode() != 0 ||
		d.GetGeneration() != want.GetGeneration() || d.GetGeneration() >= x.floor.Generation ||
		now.GetLastIndex() != want.GetLastIndex() || now.GetLastTerm() != want.GetLastTerm() {
		return ErrChanged
	}
	for i, p := range x.req.GetPieces() {
		if !d.HoldsSpan(p.GetStart(), p.GetEnd()) ||
			p.GetKeepsId() && !bytes.Equal(p.GetStart(), d.GetStart()) {
			return fmt.Errorf("%w: piece %d of the step does not fit its source", ErrRefused, i)
		}
	}
	return nil
}

// createEmpty creates a range for keys that no replica holds.
func (x *rebuild) createEmpty() error {
	t, id, p := x.t, x.ids[0], x.req.GetPieces()[0]
	d := &metapb.RangeDescriptor{RangeId: uint64(id), Start: p.GetStart(), End: p.GetEnd()}
	if !t.reserveSpan(d) {
		return fmt.Errorf("create %v: %w", id, ErrChanged)
	}
	defer func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		delete(t.mu.removing, id)
	}()
	// Clients and the placement driver ignore a descriptor that is older than one that they have
	// seen for its keys, and no survivor knows how far the lost ranges got. No range changes its
	// descriptor once per millisecond.
	x.floor.Generation = max(x.floor.Generation, uint64(x.fork.Wall()))
	st := t.cfg.Store
	b := st.NewBatch()
	defer b.Close()
	rs, err := x.stagePiece(b, st.State().DB(), 0, state{desc: d})
	if err == nil {
		err = st.CommitNoSync(b)
	}
	if err != nil {
		return fmt.Errorf("create %v: %w", id, err)
	}
	return t.startRecovered(nil, []*store.ReplicaState{rs})
}

// reserveSpan keeps snapshots out of a new range's span. It returns false if a replica, a snapshot
// or a removal has any of the keys.
func (t *Table) reserveSpan(d *metapb.RangeDescriptor) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	id, start, end := ids.RangeID(d.GetRangeId()), d.GetStart(), d.GetEnd()
	taken := t.overlapLocked(id, d) != nil || len(t.dormancy.marks.Within(start, end, 1)) > 0
	for _, p := range t.mu.placeholders {
		o := p.header.GetDescriptor_()
		taken = taken || descriptor.Overlaps(start, end, o.GetStart(), o.GetEnd())
	}
	for _, o := range t.mu.removing { // iteration order does not affect the result
		taken = taken || len(o.end) > 0 && descriptor.Overlaps(start, end, o.start, o.end)
	}
	if !taken {
		t.mu.removing[id] = pendingRemoval{start: start, end: end}
	}
	return !taken
}

// replace writes the pieces of a retired replica, and deletes the rest of it, in one batch.
func (x *rebuild) replace(old *Replica) (created []*store.ReplicaState, err error) {
	st := x.t.cfg.Store
	writes, s, err := x.t.unappliedWrites(old.id, old.state.Load())
	if err != nil {
		return nil, err
	}
	view, err := st.State().With(writes)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, view.Close()) }()
	b := st.NewBatch()
	defer b.Close()
	for _, w := range writes {
		err = errors.Join(err, b.ApplyRepr(w))
	}
	data, trimErr := x.trim(b, view, s)
	if err = errors.Join(err, trimErr); err != nil {
		return nil, err
	}
	if len(x.ids) == 0 || x.ids[0] != old.id {
		// The tombstone forbids only this replica, since another one may continue the range.
		err = errors.Join(st.State().DestroyReplica(b, old.id, nil, nil),
			st.Log().PutTombstone(b, old.id, old.self+1))
	}
	for i := 0; i < len(x.ids) && err == nil; i++ {
		part := *s
		part.data = data[i]
		var rs *store.ReplicaState
		rs, err = x.stagePiece(b, view, i, part)
		created = append(created, rs)
	}
	if err != nil {
		return nil, err
	}
	return created, st.CommitNoSync(b)
}

// trim stages the deletion of the keys of s that are in no piece, and returns the statistics of the
// pieces. Those of the first are what the others and the deleted keys leave, so a replica that is
// kept whole is not read at all. Any other blocks its Raft worker for one scan.
func (x *rebuild) trim(b *store.Batch, view mvcc.Reader, s *state) ([]mvcc.Delta, error) {
	pieces := x.req.GetPieces()
	data := make([]mvcc.Delta, len(pieces))
	first, from := s.data, s.desc.GetStart()
	measure := func(start, end []byte) (d mvcc.Delta, err error) {
		if len(pieces) > 0 {
			d, err = mvcc.Compute(view, start, end)
			first.Sub(d)
		}
		return d, err
	}
	deleteUpTo := func(end []byte) error {
		if bytes.Equal(from, end) {
			return nil
		}
		x.t.cfg.Store.State().MarkEmptied(from, end)
		_, err := measure(from, end)
		return errors.Join(err, mvcc.DeleteSpan(b.Pebble(), from, end))
	}
	for i, p := range pieces {
		err := deleteUpTo(p.GetStart())
		if err == nil && i > 0 {
			data[i], err = measure(p.GetStart(), p.GetEnd())
		}
		if err != nil {
			return nil, err
		}
		from = p.GetEnd()
	}
	err := deleteUpTo(s.desc.GetEnd())
	if len(pieces) > 0 {
		data[0] = first
	}
	return data, err
}

// stagePiece stages the range for piece i. s is the state of its source, with the piece's
// statistics. The closed timestamp stays as it is, because locks may still commit above it.
func (x *rebuild) stagePiece(
	b *store.Batch, view mvcc.Reader, i int, s state,
) (*store.ReplicaState, error) {
	t, id, p := x.t, x.ids[i], x.req.GetPieces()[i]
	d := &metapb.RangeDescriptor{RangeId: uint64(id), Start: p.GetStart(), End: p.GetEnd()}
	if bytes.Equal(d.GetStart(), s.desc.GetStart()) {
		d.StickyUntil = s.desc.GetStickyUntil()
	}
	markRecovered(d)
	// d has no merge mark. The plan has decided the bounds of both halves, and the new generation
	// invalidates any entry of the merge that is left in the log.
	if !canary.On(canary.RecoveryKeepsThreshold) {
		s.threshold = max(s.threshold, x.fork-1)
	}
	err := x.stageRows(b, view, p, &s.data)
	if err != nil {
		return nil, fmt.Errorf("write the first rows of %v: %w", id, err)
	}
	if p.GetKeepsId() {
		err = t.cfg.Store.Log().PrepareRecovery(b, id, x.floor.Term)
	} else {
		s.applied, s.term, s.checkpoint = firstIndex, firstTerm, 0
		err = t.cfg.Store.Log().InitialGroup(b, id, firstIndex, firstTerm)
	}
	if err != nil {
		return nil, err
	}
	return t.stageSoleVoter(b, d, &s, x.floor)
}

// stageRows writes the rows with which a piece begins its new history, and adds them to data: a
// keyspace's head, or the records that range 1 lacks. The latter are in this batch so that the
// range never serves an access list that lacks a revocation in the backup, or repeats a node ID.
func (x *rebuild) stageRows(
	b *store.Batch, view mvcc.Reader, p *adminpb.RebuildPiece, data *mvcc.Delta,
) (err error) {
	it, err := mvcc.NewIterator(view, p.GetStart(), p.GetEnd())
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, it.Close()) }()
	put := func(key, value []byte, newest mvcc.Newest) error {
		if newest.Timestamp >= x.fork {
			return errors.New("a version is ahead of this node's clock")
		}
		v := mvcc.Version{Timestamp: x.fork, Value: value}
		delta, _, err := mvcc.Put(b.Pebble(), key, v, newest)
		data.Add(delta)
		return err
	}
	for _, row := range x.req.GetRecords() {
		newest, old, err := it.Newest(row.GetKey())
		replaces := uint64(newest.Timestamp) < row.GetVersion()
		if row.GetVersion() == 0 { // a big-endian counter, which must never decrease
			replaces = bytes.Compare(old.Value, row.GetValue()) < 0
		}
		if err == nil && replaces {
			err = put(row.GetKey(), row.GetValue(), newest)
		}
		if err != nil {
			return err
		}
	}
	head, interpreter := p.GetStart(), x.t.cfg.Interpreter
	if !kv.IsKeyspaceHead(head) || interpreter == nil {
		return nil
	}
	newest, old, err := it.Newest(head)
	if err != nil {
		return err
	}
	value, err := interpreter.Fork(old.Value, x.fork, p.GetHold())
	if err != nil {
		return err
	}
	return put(head, value, newest)
}
