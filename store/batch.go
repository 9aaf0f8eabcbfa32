package store

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/batchrepr"
	"go.etcd.io/raft/v3/raftpb"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// Batch collects writes to the Raft logs and the replicated state, and commits them atomically as
// one journal record. It is not safe for concurrent use. Close releases it.
type Batch struct {
	s *Store
	b *pebble.Batch // engine writes

	logs  []logChange
	freed []freed
	// source is the log whose entries are being applied; see ApplyEntry.
	source     *GroupLog
	references []reference

	// scratch lets ApplyRepr wrap a payload in a Pebble batch. It is never committed, reset or
	// closed while it holds a payload: each of those operations overwrites the first twelve bytes,
	// which belong to a Raft entry.
	scratch pebble.Batch
	header  [batchrepr.HeaderLen]byte // scratch's contents between calls
	buf     []byte                    // buffer for encoding protos

	tombstoned []ids.RangeID // ranges whose tombstones are in the batch

	operations []operation // buffers for sort
	spare      []byte
}

// NewBatch returns an empty batch.
func (s *Store) NewBatch() *Batch {
	b, _ := s.batches.Get().(*Batch)
	if b == nil {
		b = &Batch{s: s}
	}
	b.b = s.db.NewBatch()
	return b
}

// Pebble returns the Pebble batch, for writing versions. It belongs to the store: do not
// commit, reset or close it.
func (b *Batch) Pebble() *pebble.Batch { return b.b }

// Len returns the size in bytes of what the batch writes to the engine.
func (b *Batch) Len() int { return b.b.Len() }

// JournalLen returns the size in bytes of everything that the batch writes: Len, plus the Raft
// entries, which go to the journal only.
func (b *Batch) JournalLen() int {
	size := b.Len()
	for _, change := range b.logs {
		for _, e := range change.entries {
			size += entryValueLen(e)
		}
	}
	return size
}

// Empty reports whether the batch has no writes.
func (b *Batch) Empty() bool { return b.b.Empty() && len(b.logs) == 0 }

// Reset empties the batch for reuse.
func (b *Batch) Reset() {
	b.b.Reset()
	b.clear()
}

func (b *Batch) clear() {
	clear(b.logs)
	b.logs, b.freed, b.references = b.logs[:0], b.freed[:0], b.references[:0]
	b.tombstoned, b.source = b.tombstoned[:0], nil
}

// Close releases the batch, committed or not. A second Close does nothing, unless NewBatch was
// called in between.
func (b *Batch) Close() {
	if b.b == nil {
		return
	}
	// Closing a Pebble batch fails only if it is closed already.
	_ = b.b.Close()
	b.b = nil
	b.clear()
	b.s.batches.Put(b)
}

// free records that the batch makes the log entry at p obsolete.
func (b *Batch) free(p entryLoc) {
	if p.Segment == 0 {
		return // not in the journal yet: only staged, perhaps in this batch; see logIndex.setLoc
	}
	if n := len(b.freed); n > 0 && b.freed[n-1].segment == p.Segment {
		b.freed[n-1].entries++
		b.freed[n-1].bytes += int64(p.size)
		return
	}
	b.freed = append(b.freed, freed{p.Segment, 1, int64(p.size)})
}

func (b *Batch) freeAll(places []entryLoc) {
	for _, p := range places {
		b.free(p)
	}
}

// Mark is a savepoint in a batch; see Rewind.
type Mark struct {
	size, logs, freed, references, tombstoned int
	count                                     uint32
}

// Mark returns a savepoint at the current end of the batch.
func (b *Batch) Mark() Mark {
	return Mark{
		size: b.b.Len(), count: b.b.Count(), logs: len(b.logs), freed: len(b.freed),
		references: len(b.references), tombstoned: len(b.tombstoned),
	}
}

// Rewind returns a new batch with the writes that preceded the mark, and closes b.
func (b *Batch) Rewind(m Mark) (*Batch, error) {
	defer b.Close()
	fresh := b.s.NewBatch()
	fresh.logs = append(fresh.logs, b.logs[:m.logs]...)
	fresh.freed = append(fresh.freed, b.freed[:m.freed]...)
	fresh.references = append(fresh.references, b.references[:m.references]...)
	fresh.tombstoned = append(fresh.tombstoned, b.tombstoned[:m.tombstoned]...)
	if m.count == 0 {
		return fresh, nil
	}
	prefix := bytes.Clone(b.b.Repr()[:m.size])
	batchrepr.SetCount(prefix, m.count)
	var kept pebble.Batch
	err := kept.SetRepr(prefix)
	if err == nil {
		err = fresh.b.Apply(&kept, nil)
	}
	return fresh, err
}

// ReadFrom sets the log that the entries passed to ApplyEntry come from.
func (b *Batch) ReadFrom(g *GroupLog) { b.source = g }

// ApplyEntry is like ApplyRepr for a payload that is a suffix of an entry's data. The journal
// already holds the entry, so it stores a reference instead of a second copy.
func (b *Batch) ApplyEntry(e *raftpb.Entry, repr []byte) error {
	from := b.b.Len()
	if err := b.ApplyRepr(repr); err != nil {
		return err
	}
	to := b.b.Len()
	if b.source == nil || to-from < minReferenceBytes || !endsWith(e.GetData(), repr) {
		return nil
	}
	p, ok := b.source.locate(e.GetIndex())
	if !ok {
		return nil
	}
	at := p.Position // the stored entry ends with its data
	at.Offset += p.size - uint32(to-from)
	b.references = append(b.references, reference{from: from, to: to, at: at})
	return nil
}

// endsWith reports whether part is a suffix of data that shares its memory.
func endsWith(data, part []byte) bool {
	return len(data) >= len(part) && len(part) > 0 && &data[len(data)-1] == &part[len(part)-1]
}

// ApplyRepr adds an encoded batch (an entry's payload). It copies the payload and never aliases or
// modifies it. If it returns ErrBadPayload, nothing was added.
func (b *Batch) ApplyRepr(repr []byte) error {
	if err := checkRepr(repr, keys.CheckReplicated); err != nil {
		return fmt.Errorf("%w: %w", ErrBadPayload, err)
	}
	err := b.scratch.SetRepr(repr)
	if err == nil {
		err = b.b.Apply(&b.scratch, nil)
	}
	if e := b.scratch.SetRepr(b.header[:]); err == nil {
		err = e
	}
	if err != nil {
		return fmt.Errorf("%w: %w", ErrBadPayload, err)
	}
	return nil
}

// checkRepr validates an encoded batch. Pebble's own reader trusts its input: it reads past
// the end of a truncated payload, and a wrong count or an invalid key would stop the node
// at commit.
func checkRepr(repr []byte, checkKey func([]byte) error) error {
	h, ok := batchrepr.ReadHeader(repr)
	if !ok {
		return fmt.Errorf("%d bytes is too short for a header", len(repr))
	}
	var records uint32
	for rest := repr[batchrepr.HeaderLen:]; len(rest) > 0; records++ {
		kind := pebble.InternalKeyKind(rest[0])
		key, after, ok := takeString(rest[1:])
		if !ok {
			return fmt.Errorf("record %d is truncated", records)
		}
		if err := checkKey(key); err != nil {
			return fmt.Errorf("record %d: %w", records, err)
		}
		switch kind {
		case pebble.InternalKeyKindSet, pebble.InternalKeyKindDeleteSized:
			if _, after, ok = takeString(after); !ok {
				return fmt.Errorf("value of record %d is truncated", records)
			}
		case pebble.InternalKeyKindRangeDelete:
			var end []byte
			if end, after, ok = takeString(after); !ok {
				return fmt.Errorf("end key of record %d is truncated", records)
			}
			if err := checkKey(end); err != nil {
				return fmt.Errorf("end key of record %d: %w", records, err)
			}
		case pebble.InternalKeyKindDelete:
		default:
			return fmt.Errorf("record %d has unsupported kind %d", records, kind)
		}
		rest = after
	}
	if records != h.Count {
		return fmt.Errorf("header declares %d records, found %d", h.Count, records)
	}
	return nil
}

// takeString reads a length-prefixed byte string. The length must use its shortest encoding,
// because Pebble decodes longer ones differently.
func takeString(b []byte) (s, rest []byte, ok bool) {
	n, w := binary.Uvarint(b)
	if w <= 0 || w != uvarintLen(n) || n > uint64(len(b)-w) {
		return nil, nil, false
	}
	return b[w : w+int(n)], b[w+int(n):], true
}

// commit writes a batch to the journal and then to the engine, and returns its record number.
func (s *Store) commit(b *Batch) (n uint64, err error) {
	if len(b.tombstoned) > 0 {
		s.tombstones.begin(b.tombstoned)
		defer s.tombstones.end()
	}
	if err := s.rotateMemTableEarly(b.b); err != nil {
		return 0, fmt.Errorf("rotate memtable of store %q: %w", s.o.Dir, err)
	}
	size := b.b.Len() // read before the commit, which takes ownership of a large batch's buffer
	if n, err = s.commitSlot(b); err != nil {
		return 0, fmt.Errorf("commit to store %q: %w", s.o.Dir, err)
	}
	s.metrics.commits.Add(1)
	s.countWritten(s.metrics.commitBytes.Add(uint64(size)))
	if s.o.AfterCommit != nil {
		s.o.AfterCommit()
	}
	return n, nil
}

func (s *Store) commitSlot(b *Batch) (n uint64, err error) {
	j := &s.journal
	i := j.acquireSlot()
	slot := &j.slots[i]
	defer slot.mu.Unlock()
	if b.b.Empty() {
		return j.write(b, i, slot.last)
	}
	if n, err = j.write(b, i, slot.last+1); err != nil {
		return 0, err
	}
	slot.last++
	err = b.b.Set(slotKey(i), binary.BigEndian.AppendUint64(nil, slot.last), nil)
	if err == nil {
		err = b.sort()
	}
	if err == nil {
		err = s.unflushed.note(b.b)
	}
	if err == nil {
		err = s.db.Apply(b.b, pebble.NoSync)
	}
	if err != nil {
		// The journal now holds a commit that the engine lacks.
		s.fatal("engine: " + err.Error())
	}
	return n, nil
}

// CommitNoSync commits a batch. The writes are visible on return and become durable with any later
// sync. The batch may be reused after Reset. It blocks only during a Pebble write stall.
func (s *Store) CommitNoSync(b *Batch) error {
	if b.Empty() {
		return nil
	}
	s.positions.peerSyncsLeft.Store(peerSyncRounds)
	_, err := s.commit(b)
	return err
}

// PendingSync is a commit that is not durable yet. Wait must be called exactly once.
type PendingSync struct {
	s        *Store
	record   uint64 // 0 if there is nothing to wait for
	mark     runningSync
	position uint64 // store position that the commit carries, or 0
}

// CommitSync commits a batch, which is visible on return. Calling Wait on the result makes it and
// all earlier commits durable; the batch may be empty. It blocks only during a Pebble write stall.
func (s *Store) CommitSync(b *Batch) (*PendingSync, error) {
	if !b.Empty() {
		s.positions.peerSyncsLeft.Store(peerSyncRounds)
	}
	return s.commitSync(b)
}

// commitSync is like CommitSync but does not reset peerSyncsLeft, so it triggers no writes by
// SyncPeerPositions. It is for writes that are not replicated to peers.
func (s *Store) commitSync(b *Batch) (*PendingSync, error) {
	p := &PendingSync{s: s}
	s.syncTracker.begin(&p.mark)
	if b.Empty() {
		p.record = s.journal.log.Load().Last()
		return p, nil
	}
	position, err := s.advance(b)
	if err == nil {
		p.record, err = s.commit(b)
	}
	s.positions.advanced(position, err == nil)
	if err != nil {
		s.syncTracker.end(&p.mark)
		return nil, err
	}
	p.position = position
	return p, nil
}

// Wait blocks until this commit and all earlier ones are durable. After a failed fsync the disk's
// contents are unknown, so the store calls Options.Fatal instead of returning the error.
func (p *PendingSync) Wait() error {
	if p.record == 0 {
		return nil
	}
	s := p.s
	err := s.syncTo(p.record)
	p.record = 0
	took := s.syncTracker.end(&p.mark)
	if err != nil {
		s.syncFailed(err)
	}
	s.positions.reached(p.position)
	s.metrics.syncs.Add(took)
	return nil
}

// minSortedOps is the smallest batch, in operations, that is worth sorting.
const minSortedOps = 8

// maxSortedOpBytes is the mean size of an operation above which the copy costs more than the sort
// saves.
const maxSortedOpBytes = 1 << 10

// maxSpareBatch is the size of the largest buffer that is kept for the next batch.
const maxSpareBatch = 1 << 20

// operation is a single write in a batch.
type operation struct {
	key      []byte
	from, to uint32 // offsets in the encoded batch, which Pebble limits to 4 GiB
}

// sort orders a batch's operations by key. Memtable inserts are much faster when each key is near
// the previous one, and the writes of many ranges arrive in no particular order. The sort is
// stable, and a batch with range operations is left unchanged. Sorting invalidates b.references.
func (b *Batch) sort() error {
	if n := int(b.b.Count()); n < minSortedOps || b.b.Len() > n*maxSortedOpBytes {
		return nil
	}
	data := b.b.Repr()
	ops := b.operations[:0]
	for rest := batchrepr.Reader(data[batchrepr.HeaderLen:]); len(rest) > 0; {
		from := len(data) - len(rest)
		kind, key, _, _, err := rest.Next()
		if err != nil {
			return err
		}
		if kind != pebble.InternalKeyKindSet && kind != pebble.InternalKeyKindDelete {
			return nil
		}
		ops = append(ops, operation{key, uint32(from), uint32(len(data) - len(rest))})
	}
	slices.SortFunc(ops, func(x, y operation) int {
		if order := bytes.Compare(x.key, y.key); order != 0 {
			return order
		}
		return cmp.Compare(x.from, y.from)
	})
	next := append(slices.Grow(b.spare[:0], len(data)), data[:batchrepr.HeaderLen]...)
	for i := range ops {
		next = append(next, data[ops[i].from:ops[i].to]...)
	}
	clear(ops)
	b.operations = ops[:0]
	// Swap buffers: Pebble takes ownership of next and may reuse it for another batch, and data
	// becomes the spare.
	if b.spare = data; cap(data) > maxSpareBatch {
		b.spare = nil
	}
	return b.b.SetRepr(next)
}
