package store

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"go.etcd.io/raft/v3/raftpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// Install replaces the replica with the snapshot in one atomic, durable step: an ingest-and-excise,
// or one synced batch for an in-memory snapshot. It replaces the user span, the descriptor, the
// applied state and the Raft state (an empty log truncated at the snapshot, and hs with its commit
// index raised to the snapshot). If [clearStart, clearEnd) is not empty, it is the old replica's
// wider span, which must overlap or adjoin the snapshot's and is also deleted. The tombstone is
// kept; a replica ID below it yields ErrTombstone.
//
// Install blocks on disk I/O and must not run on the Raft worker. REQUIRES: nothing is staged for
// the range meanwhile, and the owner then calls GroupLog.Reset with a nil batch. After an error the
// old replica is unchanged and the snapshot is discarded.
func (in *IncomingSnapshot) Install(
	hs *raftpb.HardState, self ids.ReplicaID, clearStart, clearEnd []byte,
) error {
	invariant.Check(in.phase == finished, "%v: cannot install an unfinished snapshot", in.r)
	in.phase = closed
	err := in.install(hs, self, clearStart, clearEnd)
	if err != nil {
		in.Discard()
		return fmt.Errorf("install snapshot of %v in store %q: %w", in.r, in.s.o.Dir, err)
	}
	in.pairs = nil
	return nil
}

func (in *IncomingSnapshot) install(
	hs *raftpb.HardState, self ids.ReplicaID, clearStart, clearEnd []byte,
) error {
	in.s.preloaded.take(in.r)
	next, err := in.s.Log().Tombstone(in.r)
	if err != nil {
		return err
	}
	if self < next {
		return fmt.Errorf("replica ID %d is below the lowest allowed ID %d: %w", self, next, ErrTombstone)
	}
	h, err := in.hardState(hs)
	if err != nil {
		return err
	}
	start, end, err := in.widen(clearStart, clearEnd)
	if err != nil {
		return err
	}
	if len(in.subsumed) > 0 {
		var dead []ids.RangeID
		for _, x := range in.subsumed {
			dead = append(dead, x.r)
		}
		in.s.tombstones.begin(dead)
		defer in.s.tombstones.end()
	}
	if in.spill {
		return in.ingest(self, h, start, end)
	}
	return in.commit(self, h, start, end)
}

// widen returns the smallest span that covers the snapshot, the span to clear and the subsumed
// replicas.
func (in *IncomingSnapshot) widen(clearStart, clearEnd []byte) (start, end []byte, err error) {
	d := in.h.GetDescriptor_()
	start, end = d.GetStart(), d.GetEnd()
	spans := []subsumed{{0, clearStart, clearEnd}}
	for _, x := range append(spans, in.subsumed...) {
		if len(x.end) == 0 {
			continue
		}
		if bytes.Compare(x.start, d.GetEnd()) > 0 || bytes.Compare(d.GetStart(), x.end) > 0 {
			return nil, nil, fmt.Errorf("the span to clear neither overlaps nor adjoins the range")
		}
		if bytes.Compare(x.start, start) < 0 {
			start = x.start
		}
		if bytes.Compare(x.end, end) > 0 {
			end = x.end
		}
	}
	return start, end, nil
}

// hardState checks hs against the stored hard state: a snapshot must not regress the term or change
// a vote.
func (in *IncomingSnapshot) hardState(hs *raftpb.HardState) (hardState, error) {
	it, err := in.s.iterator(keys.OwnSpan(in.r))
	if err != nil {
		return hardState{}, err
	}
	old, _, err := readRaftState(it, in.r)
	if err := errors.Join(err, it.Close()); err != nil {
		return hardState{}, err
	}
	index, term := in.h.GetApplied().GetIndex(), in.h.GetApplied().GetTerm()
	h := hardStateOf(hs)
	h.commit = max(h.commit, index)
	ok := h.term >= term && h.commit == index && h.term >= old.term &&
		(h.term > old.term || old.vote == 0 || h.vote == old.vote)
	invariant.Check(ok, "%v: hard state %+v with snapshot at index %d, term %d cannot replace %+v", in.r, h, index,
		term, old)
	return h, nil
}

// pair is an engine key and its value.
type pair struct{ key, value []byte }

// ownRecords returns the range-ID records, including the tombstones of subsumed ranges, in engine
// order. ingest is the ingest number, or 0 for an in-memory snapshot.
func (in *IncomingSnapshot) ownRecords(
	self ids.ReplicaID, h hardState, ingest uint64,
) ([]pair, error) {
	o := proto.MarshalOptions{Deterministic: true}
	d, err := o.MarshalAppend(binary.AppendUvarint(nil, uint64(self)), in.h.GetDescriptor_())
	if err != nil {
		return nil, err
	}
	a, err := o.Marshal(in.h.GetApplied())
	if err != nil {
		return nil, err
	}
	trunc := entryID{in.h.GetApplied().GetIndex(), in.h.GetApplied().GetTerm()}
	own := []pair{
		{keys.Range(in.r, keys.RangeDescriptor), d},
		{keys.Range(in.r, keys.RangeApplied), a},
		{keys.Range(in.r, keys.RangeTerms), TermStartsOf(in.h).encode()},
		{keys.Range(in.r, keys.RangeIngested), binary.BigEndian.AppendUint64(nil, ingest)},
		{keys.Range(in.r, keys.RangeHardState), h.encode()},
		{keys.Range(in.r, keys.RangeTruncated), trunc.encode()},
	}
	final := binary.AppendUvarint(nil, uint64(ids.EveryReplica))
	var below, above []pair
	for _, x := range in.subsumed {
		dead := []pair{
			{keys.Range(x.r, keys.RangeTombstone), final},
			{keys.Range(x.r, keys.RangeLogEnd), []byte(endSubsumed)},
		}
		if x.r < in.r {
			below = append(below, dead...)
		} else {
			above = append(above, dead...)
		}
	}
	return slices.Concat(below, own, above), nil
}

// commit installs an in-memory snapshot as one synced batch.
func (in *IncomingSnapshot) commit(
	self ids.ReplicaID, h hardState, start, end []byte,
) error {
	own, err := in.ownRecords(self, h, 0)
	if err != nil {
		return err
	}
	b := in.s.NewBatch()
	defer b.Close()
	// Deletions come first: within a batch, later writes win.
	b.logs = append(b.logs, logChange{kind: logDrop, r: in.r})
	spans := []keys.Span{keys.OwnSpan(in.r)}
	for _, space := range keys.Spaces() {
		spans = append(spans, keys.SpanIn(space, start, end))
	}
	for _, sp := range spans {
		if err := in.s.clear(b, sp); err != nil {
			return err
		}
	}
	for _, p := range own {
		if err := b.b.Set(p.key, p.value, nil); err != nil {
			return err
		}
	}
	_, err = forEachPair(in.pairs, func(k, v []byte) error { return b.b.Set(k, v, nil) })
	if err != nil {
		return err
	}
	// Any failure from here on is fatal to the store.
	b.freeAll(in.s.logs.replaced(in.r))
	p, err := in.s.CommitSync(b)
	if err != nil {
		return err
	}
	return p.Wait()
}

// ingest installs a snapshot from tables. The user span is excised and replaced. Every other span
// is cleared by a range tombstone in the table that holds its new keys, which survive because all
// keys in a table share a sequence number and a range tombstone deletes only older keys. The tables
// and the excision are committed as one log or MANIFEST record, so a crash leaves either the old
// state or the new one.
func (in *IncomingSnapshot) ingest(
	self ids.ReplicaID, h hardState, start, end []byte,
) error {
	t := &in.tables
	defer t.remove() // Pebble hard-links the files that it ingests, so these can always be removed
	if err := in.clearByKey(start, end); err != nil {
		return err
	}
	// First record in the journal that the log is obsolete if this ingest succeeds, so that a crash
	// after the ingest cannot resurrect entries that the snapshot replaced.
	s, journal := in.s, &in.s.journal
	journal.ingesting.Lock()
	defer journal.ingesting.Unlock()
	journal.lastIngestTried++
	n := journal.lastIngestTried
	own, err := in.ownRecords(self, h, n)
	if err != nil {
		return err
	}
	if err := s.announceIngest(in.r, n); err != nil {
		return err
	}
	if err := t.begin(); err != nil {
		return err
	}
	number := binary.BigEndian.AppendUint64(nil, n)
	err = t.set(keys.Node(keys.NodeIngests), number)
	sp := keys.OwnSpan(in.r)
	err = errors.Join(err, t.w.DeleteRange(sp.Lo, sp.Hi))
	for _, p := range own {
		err = errors.Join(err, t.set(p.key, p.value))
	}
	if err := errors.Join(err, t.finish()); err != nil {
		return err
	}
	// The ingest waits for a memtable flush, and blocks all commits meanwhile. Flush beforehand, so
	// that the ingest has little left to flush.
	defer s.pacer.suspend()()
	if err := s.db.Flush(); err != nil {
		return err
	}
	// Pebble links the files into its directory and syncs the directory. They are in the MANIFEST
	// on return, because flushable ingests, which the journal could not replay, are disabled.
	user := keys.SpanIn(keys.PrefixData, start, end)
	_, err = s.db.IngestAndExcise(context.Background(), t.paths, nil, nil,
		pebble.KeyRange{Start: user.Lo, End: user.Hi})
	if err == nil {
		journal.ingested(n)
		journal.freeAll(s.logs.replaced(in.r))
	}
	return err
}

// announceIngest durably records that an ingest is about to replace a log.
func (s *Store) announceIngest(r ids.RangeID, n uint64) error {
	b := s.NewBatch()
	defer b.Close()
	b.logs = append(b.logs, logChange{kind: logIngest, r: r, ingest: n})
	record, err := s.commit(b)
	if err != nil {
		return err
	}
	return s.syncTo(record)
}

// ingested records that ingest n has completed. Every later journal record carries that number.
func (j *journal) ingested(n uint64) {
	j.mu.Lock()
	defer j.mu.Unlock()
	j.ingests = n
}

// clearByKey adds tables that clear the lock and commit record spans not covered by the snapshot's
// own tables: key spaces in which the snapshot has no keys, and the parts of [start, end) outside
// the snapshot.
func (in *IncomingSnapshot) clearByKey(start, end []byte) error {
	for i, space := range keys.Spaces() {
		if space == keys.PrefixData {
			continue
		}
		wide, own := keys.SpanIn(space, start, end), in.spans[i]
		pieces := []keys.Span{{Lo: wide.Lo, Hi: own.Lo}, own, {Lo: own.Hi, Hi: wide.Hi}}
		if in.has[i] {
			pieces = []keys.Span{pieces[0], pieces[2]}
		}
		for _, p := range pieces {
			if bytes.Equal(p.Lo, p.Hi) {
				continue
			}
			if err := in.tables.writeRangeDelete(p); err != nil {
				return err
			}
		}
	}
	return nil
}
