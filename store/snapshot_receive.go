package store

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2/cockroachkvs"
	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store/keys"
)

// IncomingSnapshot is a snapshot being received. A small one stays in memory; a large one spills to
// tables in the store's snapshot directory, which Open clears. Call ReceiveSnapshot, Add for each
// chunk, Finish, and then Install. Discard may be called at any time before Install. It is not safe
// for concurrent use.
type IncomingSnapshot struct {
	s      *Store
	h      *metapb.SnapshotHeader
	r      ids.RangeID
	spans  [3]keys.Span // one per key space, in engine order
	space  int          // index in spans of the last key's space
	last   []byte       // last key, to check the order
	pairs  []byte       // pairs kept in memory, encoded as in a chunk
	spill  bool         // further pairs go to tables
	has    [3]bool      // which spaces have tables
	tables tableWriter
	phase  phase

	subsumed []subsumed // sorted by range ID
}

// subsumed is a local replica of another range that the installation removes.
type subsumed struct {
	r          ids.RangeID
	start, end []byte
}

type phase uint8

const (
	receiving phase = iota
	finished
	closed // installed or discarded
)

// ReceiveSnapshot starts receiving a snapshot. It retains the header, which must not be modified.
func (s *Store) ReceiveSnapshot(h *metapb.SnapshotHeader) (*IncomingSnapshot, error) {
	d := h.GetDescriptor_()
	if d.GetRangeId() == 0 || d.GetRangeId() != h.GetRangeId() || h.GetApplied().GetIndex() == 0 ||
		h.GetApplied().GetTerm() == 0 || len(d.GetStart()) == 0 ||
		d.GetStart()[0] < keys.PrefixData || bytes.Compare(d.GetStart(), d.GetEnd()) >= 0 {
		return nil, fmt.Errorf("receive snapshot of range %d: %w: its header is incomplete",
			h.GetRangeId(), ErrBadSnapshot)
	}
	r := ids.RangeID(h.GetRangeId())
	in := &IncomingSnapshot{s: s, h: h, r: r, tables: tableWriter{s: s, r: r}}
	for i, space := range keys.Spaces() {
		in.spans[i] = keys.SpanIn(space, d.GetStart(), d.GetEnd())
	}
	return in, nil
}

// Header returns the header.
func (in *IncomingSnapshot) Header() *metapb.SnapshotHeader { return in.h }

// Add adds the next chunk, which the caller may reuse afterwards. It returns ErrBadSnapshot if the
// chunk is damaged or contains keys outside the range. After an error only Discard may be called.
func (in *IncomingSnapshot) Add(chunk []byte) error {
	invariant.Check(in.phase == receiving, "%v: snapshot chunk received after Finish", in.r)
	if err := in.add(chunk); err != nil {
		return fmt.Errorf("receive snapshot of %v: %w", in.r, err)
	}
	return nil
}

func (in *IncomingSnapshot) add(chunk []byte) error {
	pairs, count, err := openChunk(chunk)
	if err != nil {
		return err
	}
	if !in.spill && int64(len(in.pairs)+len(pairs)) <= in.s.o.SnapshotInMemoryBytes {
		n, err := forEachPair(pairs, func(k, _ []byte) error { return in.check(k) })
		if err == nil && n != count {
			err = fmt.Errorf("%w: found %d pairs in a chunk that declares %d", ErrBadSnapshot, n, count)
		}
		in.pairs = append(in.pairs, pairs...)
		return err
	}
	if !in.spill {
		// Spill to tables, starting with the buffered pairs. Writing checks them again, so reset
		// the key order check.
		in.spill, in.space, in.last = true, 0, nil
		kept := in.pairs
		in.pairs = nil
		if _, err := forEachPair(kept, in.write); err != nil {
			return err
		}
	}
	n, err := forEachPair(pairs, in.write)
	if err == nil && n != count {
		err = fmt.Errorf("%w: found %d pairs in a chunk that declares %d", ErrBadSnapshot, n, count)
	}
	return err
}

// check verifies that keys are ascending and within the range's spans, and updates in.space.
func (in *IncomingSnapshot) check(key []byte) error {
	if err := keys.CheckReplicated(key); err != nil {
		return fmt.Errorf("%w: %w", ErrBadSnapshot, err)
	}
	if in.last != nil && cockroachkvs.Compare(key, in.last) <= 0 {
		return fmt.Errorf("%w: keys are out of order", ErrBadSnapshot)
	}
	in.last = append(in.last[:0], key...)
	for i := in.space; i < len(in.spans); i++ {
		sp := in.spans[i]
		if cockroachkvs.Compare(key, sp.Lo) >= 0 && cockroachkvs.Compare(key, sp.Hi) < 0 {
			in.space = i
			return nil
		}
	}
	return fmt.Errorf("%w: key outside the range", ErrBadSnapshot)
}

// write checks a pair and adds it to the tables. Each table holds keys from only one space, because
// the spans between the spaces belong to other ranges. The user span is cleared by excision. A
// table for any other space starts with a range tombstone, and so is never split.
func (in *IncomingSnapshot) write(key, value []byte) error {
	t := &in.tables
	before, fresh := in.space, in.last == nil
	var lastPrefix []byte // never split a key's versions across tables
	if t.bytes >= in.s.tableBytes() {
		lastPrefix = bytes.Clone(in.last[:cockroachkvs.Split(in.last)])
	}
	if err := in.check(key); err != nil {
		return err
	}
	data := in.space == len(in.spans)-1
	cut := data && lastPrefix != nil && !bytes.Equal(lastPrefix, key[:cockroachkvs.Split(key)])
	if fresh || in.space != before || cut {
		if err := t.finish(); err != nil {
			return err
		}
		if err := t.begin(); err != nil {
			return err
		}
		if !data {
			sp := in.spans[in.space]
			if err := t.w.DeleteRange(sp.Lo, sp.Hi); err != nil {
				return err
			}
		}
	}
	in.has[in.space] = true
	return t.set(key, value)
}

// Finish marks the end of the data, after which Install may be called. For a large snapshot it
// blocks on fsync.
func (in *IncomingSnapshot) Finish() error {
	invariant.Check(in.phase == receiving, "%v: snapshot finished twice", in.r)
	if err := in.tables.finish(); err != nil {
		return fmt.Errorf("receive snapshot of %v: %w", in.r, err)
	}
	in.phase = finished
	return nil
}

// Subsume makes the installation also permanently remove the replica of range r, which was merged
// into the snapshot's range, in the same atomic step. [start, end) is that replica's span on this
// node. It must overlap or adjoin the snapshot's span, and any part outside it is deleted. The
// replica gets the final tombstone, ids.EveryReplica. Its range-ID records remain until its owner
// deletes them after removing the group, or until the next start sees from the tombstone that they
// are obsolete. Call Subsume before Install, in any order.
func (in *IncomingSnapshot) Subsume(r ids.RangeID, start, end []byte) {
	invariant.Check(in.phase != closed && r != in.r && string(start) < string(end),
		"%v: cannot subsume %v: snapshot is closed, or the range or span is invalid", in.r, r)
	in.subsumed = append(in.subsumed, subsumed{r, start, end})
	slices.SortFunc(in.subsumed, func(a, b subsumed) int { return cmp.Compare(a.r, b.r) })
}

// Discard drops a snapshot that will not be installed. After Install it does nothing.
func (in *IncomingSnapshot) Discard() {
	in.phase = closed
	in.tables.remove()
	in.pairs = nil
}

// tableBytes returns the target size of the tables to which a received snapshot is written. A range
// usually takes one, so that a terabyte does not need more files than the store can keep open.
func (s *Store) tableBytes() int { return 2 * int(s.o.MemTableBytes) }

// tableWriter writes a sequence of sstables to the snapshot directory.
type tableWriter struct {
	s     *Store
	r     ids.RangeID
	paths []string // all tables, including the open one
	w     *sstable.Writer
	bytes int
}

// begin opens a new table. REQUIRES: the previous one is finished.
func (t *tableWriter) begin() error {
	name := fmt.Sprintf("range-%d-%d.sst", t.r, t.s.snapshotID.Add(1))
	path := t.s.path(snapshotDir, name)
	// Use innerFS, so that on a full disk the snapshot fails and its sender retries later. Waiting
	// for space would keep the partial snapshot on disk.
	f, err := t.s.innerFS.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}
	t.paths = append(t.paths, path)
	// Without steady writeback, the final sync would hold up those of the journal.
	f = vfs.NewSyncingFile(newBufferedTable(f),
		vfs.SyncingFileOptions{BytesPerSync: t.s.options.BytesPerSync})
	t.w = sstable.NewWriter(objstorageprovider.NewFileWritable(f),
		t.s.options.MakeWriterOptions(0, t.s.db.TableFormat()))
	t.bytes = 0
	return nil
}

func (t *tableWriter) set(key, value []byte) error {
	t.bytes += len(key) + len(value)
	return t.w.Set(key, value)
}

// finish completes and syncs the open table, if there is one.
func (t *tableWriter) finish() error {
	if t.w == nil {
		return nil
	}
	w := t.w
	t.w = nil
	return w.Close()
}

// writeRangeDelete writes a separate table that clears a span, unless the span has no keys.
func (t *tableWriter) writeRangeDelete(sp keys.Span) error {
	found, err := t.s.hasKeys(sp)
	if err != nil || !found {
		return err
	}
	if err := t.begin(); err != nil {
		return err
	}
	return errors.Join(t.w.DeleteRange(sp.Lo, sp.Hi), t.finish())
}

// remove deletes all tables. The next Open deletes any that remain.
func (t *tableWriter) remove() {
	_ = t.finish()
	for _, p := range t.paths {
		_ = t.s.fs.Remove(p)
	}
	t.paths = nil
}
