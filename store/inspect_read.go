package store

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/keys"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// CheckTables reads every table, and adds the damaged ones to the list of damage. It returns the
// number of tables.
func (in *Inspection) CheckTables(ctx context.Context) (int, error) {
	tables, err := in.s.TableFiles()
	for i := 0; i < len(tables) && err == nil; i++ {
		in.checkTable(tables[i])
		err = ctx.Err()
	}
	return len(tables), err
}

// checkTable returns the damage of a table, and lists it. ok is false if the table is intact.
func (in *Inspection) checkTable(t TableFile) (d Damage, ok bool) {
	file := filepath.Join(engineDir, t.name())
	if i := slices.IndexFunc(in.damage, func(d Damage) bool { return d.File == file }); i >= 0 {
		return in.damage[i], true
	}
	err := in.s.withTable(t.name(), verifyBlocks)
	if err == nil {
		return d, false
	}
	d = Damage{File: file, Cause: causeIn(err), Unreadable: t.Span}
	if slices.Contains(in.missing, t.name()) {
		d.Cause = "the file is missing"
	}
	_ = in.s.withTable(t.name(), func(r *sstable.Reader) error { // on error, nothing is readable
		d.Unreadable = unreadableIn(r, t.Span)
		return nil
	})
	in.note(d)
	return d, true
}

// unreadableIn narrows a damaged table's span to the keys from its first to its last bad block, by
// reading it from both ends. The adjacent keys are included, since their versions may continue in
// the bad blocks.
func unreadableIn(r *sstable.Reader, whole Span) Span {
	deletions, err := r.NewRawRangeDelIter(context.Background(), sstable.NoFragmentTransforms,
		sstable.NoReadEnv)
	if err != nil {
		return whole
	}
	if deletions != nil {
		deletions.Close()
	}
	it, err := r.NewIter(sstable.NoTransforms, nil, nil, sstable.AssertNoBlobHandles)
	if err != nil {
		return whole
	}
	defer it.Close() // it returns the error of the last read again
	bad := whole
	for kv := it.First(); kv != nil; kv = it.Next() {
		bad.Start = rawKey(kv.K.UserKey)
	}
	if it.Error() == nil {
		return Span{}
	}
	for kv := it.Last(); kv != nil; kv = it.Prev() {
		bad.End = rawKeyAfter(kv.K.UserKey)
	}
	return bad.Intersect(whole)
}

// failedTable returns the table whose read caused err.
func (in *Inspection) failedTable(err error) (t TableFile, ok bool) {
	e := asFileError(err)
	if e == nil {
		return t, false
	}
	tables, _ := in.s.TableFiles() // on error, no table matches
	name := filepath.Base(e.path)
	i := slices.IndexFunc(tables, func(t TableFile) bool { return t.name() == name })
	if i < 0 {
		return t, false
	}
	return tables[i], true
}

// tableFailed lists the damage of the table whose read caused err, and reports whether there is
// such a table.
func (in *Inspection) tableFailed(err error) bool {
	t, ok := in.failedTable(err)
	if ok {
		_, ok = in.checkTable(t)
	}
	return ok
}

// unreadableFrom returns the keys to skip after a scan of rest has failed with err. The result
// ends above rest.Start.
func (in *Inspection) unreadableFrom(rest Span, err error) Span {
	t, found := in.failedTable(err)
	if !found {
		in.note(Damage{File: engineDir, Cause: causeIn(err), Unreadable: rest})
		return rest
	}
	d, damaged := in.checkTable(t)
	if !damaged { // the error is intermittent
		file := filepath.Join(engineDir, t.name())
		in.note(Damage{File: file, Cause: causeIn(err), Unreadable: t.Span})
	}
	for _, candidate := range []Span{d.Unreadable, t.Span} {
		if skip := candidate.Intersect(rest); !skip.Empty() {
			return skip
		}
	}
	return rest
}

// scan calls visit for the readable engine keys in a span: all of them, or only the first of each
// raw key, which is its newest version. The arguments are valid during the call. It returns the
// spans that it had to skip, in order. An error from visit ends the scan.
func (in *Inspection) scan(
	sp Span, all bool, visit func(key, value []byte) error,
) (skipped []Span, err error) {
	for !sp.Empty() {
		stop, err := in.scanUntilDamage(sp, all, visit)
		if err != nil || stop == nil {
			return skipped, err
		}
		sp.Start = stop.next
		skip := Span{sp.Start, append(bytes.Clone(sp.Start), 0)}
		if !stop.inValue || !in.tableFailed(stop.err) {
			skip = in.unreadableFrom(sp, stop.err)
		}
		// The engine reads ahead in each level, so it may have failed before it reached the damage.
		before, err := in.scan(Span{sp.Start, skip.Start}, all, visit)
		if err != nil {
			return skipped, err
		}
		sp.Start = skip.End
		if stop.partial != nil && bytes.Equal(skip.Start, stop.next) {
			skip.Start = stop.partial
		}
		if skipped = append(skipped, before...); !skip.Empty() {
			skipped = append(skipped, skip)
		}
	}
	return skipped, nil
}

// scanStop describes a failed read.
type scanStop struct {
	err     error
	next    []byte // first raw key that was not read
	partial []byte // the raw key before it, if some of its versions may be unread
	inValue bool   // the key is readable, but its value is not
}

// scanUntilDamage is like scan, but stops at the first failed read. It returns nil if none fails.
func (in *Inspection) scanUntilDamage(
	sp Span, all bool, visit func(key, value []byte) error,
) (*scanStop, error) {
	stop := &scanStop{next: sp.Start}
	it, err := in.s.iterator(keys.Span{Lo: keys.Engine(sp.Start...), Hi: keys.Engine(sp.End...)})
	if err != nil {
		return nil, err
	}
	defer it.Close() // it returns the error of the last read again
	step := it.NextPrefix
	if all {
		step = it.Next
	}
	var last []byte
	for ok := it.First(); ok; ok = step() {
		value, err := it.ValueAndErr()
		if err != nil {
			return &scanStop{err: err, next: rawKey(it.Key()), inValue: true}, nil
		}
		if err := visit(it.Key(), value); err != nil {
			return nil, err
		}
		last = append(last[:0], it.Key()...)
	}
	if stop.err = it.Error(); stop.err == nil {
		return nil, nil
	}
	if last != nil {
		if stop.next = rawKeyAfter(last); all {
			stop.partial = rawKey(last)
		}
	}
	return stop, nil
}

// Versions calls visit for the readable versions in a span of internal keys, in order: all of them,
// or only the newest of each key, even if it is a deletion. The arguments are valid during the
// call. It returns the spans that are unreadable. An error from visit ends the call.
func (in *Inspection) Versions(
	sp Span, all bool, visit func(key []byte, v mvcc.Version) error,
) (unreadable []Span, err error) {
	return in.scan(sp, all, func(engineKey, value []byte) error {
		key, ts, ok := mvcc.DecodeKey(engineKey)
		v, err := mvcc.DecodeValue(value)
		if !ok || err != nil {
			return fmt.Errorf("read store %q: %w at engine key %x", in.s.o.Dir, mvcc.ErrCorrupt, engineKey)
		}
		v.Timestamp = ts
		return visit(key, v)
	})
}

// InspectedReplica holds the records of one replica.
type InspectedReplica struct {
	ReplicaState
	Term, Commit uint64 // from the hard state; Commit is at least the applied index
	Truncated    uint64 // the log begins after this index
	Diverged     bool
}

// Span returns the replica's keys.
func (r *InspectedReplica) Span() Span {
	return Span{r.Descriptor.GetStart(), r.Descriptor.GetEnd()}
}

// Replicas returns the replicas whose descriptors are readable, in key order. It omits those whose
// removal a crash has interrupted. complete is false if the records of others may be unreadable;
// LostWrites says whether some may be lost without a trace.
func (in *Inspection) Replicas() (list []*InspectedReplica, complete bool, err error) {
	var id ids.RangeID
	var p preload
	var r *InspectedReplica
	all := keys.AllRanges()
	skipped, err := in.scan(Span{rawKey(all.Lo), rawKey(all.Hi)}, false, func(key, v []byte) error {
		of, sub, _ := keys.DecodeRange(key)
		if of != id {
			id, p, r = of, preload{id: of}, &InspectedReplica{}
		}
		err := r.take(&p, sub, v)
		if sub == keys.RangeDescriptor && err == nil && r.Replica >= p.tombstone {
			list = append(list, r)
		}
		if err != nil {
			return fmt.Errorf("read %v from store %q: %w", id, in.s.o.Dir, err)
		}
		return nil
	})
	slices.SortFunc(list, func(a, b *InspectedReplica) int {
		return bytes.Compare(a.Descriptor.GetStart(), b.Descriptor.GetStart())
	})
	return list, len(skipped) == 0, err
}

// take decodes one of the replica's records.
func (r *InspectedReplica) take(p *preload, sub byte, v []byte) error {
	err := p.take(sub, v)
	switch {
	case err != nil:
	case sub == keys.RangeDescriptor:
		if p.replica, err = decodeDescriptor(v); err == nil {
			r.ReplicaState = *p.replica
		}
	case sub == keys.RangeApplied && p.replica != nil:
		err = r.takeApplied(v)
	case sub == keys.RangeDivergence:
		r.Diverged = p.replica != nil
	case sub == keys.RangeHardState:
		var hs hardState
		hs, err = decodeHardState(v)
		r.Term, r.Commit = hs.term, hs.commit
	case sub == keys.RangeTruncated:
		var trunc entryID
		trunc, err = decodeEntryID(v)
		r.Truncated = trunc.index
	}
	r.Commit = max(r.Commit, r.Applied.GetIndex())
	return err
}

// Consistent reports whether a replica's data matches the fingerprint and the statistics in its
// applied state. It reads all of the replica's versions, and returns an error if it cannot.
func (in *Inspection) Consistent(r *InspectedReplica) (bool, error) {
	found, err := mvcc.Compute(in.s.db, r.Descriptor.GetStart(), r.Descriptor.GetEnd())
	if err != nil {
		in.tableFailed(err)
		return false, err
	}
	return r.Applied != nil && appliedData(r.Applied).Matches(found), nil
}

func appliedData(a *metapb.AppliedState) mvcc.Delta {
	return mvcc.Delta{Stats: mvcc.StatsFromProto(a.GetStats()), Fingerprint: a.GetFingerprint()}
}

// Txns returns the transaction locks and commit records of a span of internal keys.
func (in *Inspection) Txns(sp Span) ([]mvcc.Lock, []mvcc.Record, error) {
	locks, records, err := mvcc.Txns(in.s.db, sp.Start, sp.End)
	in.tableFailed(err)
	return locks, records, err
}

// Local returns a node-local record, as State.GetLocal does.
func (in *Inspection) Local(name string) ([]byte, error) { return in.s.State().GetLocal(name) }

// Apply applies the write batch of a log entry to the view.
func (in *Inspection) Apply(payload []byte) error {
	b := in.s.db.NewBatch()
	defer b.Close()
	if err := checkRepr(payload, keys.CheckReplicated); err != nil {
		return fmt.Errorf("%w: %w", ErrBadPayload, err)
	}
	if err := b.SetRepr(bytes.Clone(payload)); err != nil {
		return err
	}
	return in.s.db.Apply(b, pebble.NoSync)
}

// Commit adds the version of a lock to the view. The additions to a key must come in commit order.
func (in *Inspection) Commit(l *mvcc.Lock, at hlc.Timestamp) error {
	v := l.VersionAt(at)
	if l.Shared {
		it, err := mvcc.NewIterator(in.s.db, l.Key, nil)
		if err != nil {
			return err
		}
		_, newest, err := it.Newest(l.Key)
		sum, ok := kv.Sum(newest.Value, v.Value)
		if err = errors.Join(err, it.Close()); err != nil {
			return err
		}
		if !ok {
			return fmt.Errorf("%w: a shared lock is on a key that is not a counter", mvcc.ErrCorrupt)
		}
		v.Value = sum
	}
	engineKey := mvcc.AppendKey(nil, l.Key, v.Timestamp)
	return in.s.db.Set(engineKey, mvcc.AppendValue(nil, v), pebble.NoSync)
}
