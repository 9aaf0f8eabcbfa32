package store

import (
	"bytes"
	"math/bits"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/batchrepr"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// unflushed is a filter that tells whether a row (a user key or an etcd keyspace row) may be in a
// memtable, so that reads of other rows can skip the memtables. Pebble has filters only for tables,
// and searching its skiplists is a large cost of a lookup, even for a row that was never written.
//
// Time is divided into epochs, and each row hashes to a cell that holds the last epoch in which it
// was written. A commit updates its rows' cells after it gets its journal sequence number and
// before it is applied to the engine. advance ends an epoch before it captures the journal's
// sequence numbers, so those numbers cover every commit of that epoch and of all earlier ones. Once
// those commits are flushed, the epoch is clean. If a row's cell is at or below the last clean
// epoch, the row is in no memtable. A hash collision only causes an unnecessary search.
//
// The filter accounts for every way in which a row can change:
//
//   - Commits and journal replay call note. The engine has no log of its own, so its memtables are
//     empty before the replay.
//   - A range deletion marks all rows, unless it covers only versions of one. It is rare, and
//     Pebble flushes it within rangeDeleteDelay.
//   - An ingested snapshot needs no mark, because it goes directly to the tables. Pebble first
//     flushes the memtables that overlap it, since flushable ingests are disabled.
type unflushed struct {
	size  uint64                         // number of cells; immutable
	cells atomic.Pointer[unflushedCells] // nil until a row is written
	spans atomic.Uint32                  // cell that covers all rows, for range deletions
	ended atomic.Uint32                  // last ended epoch; the current one is ended+1
	clean atomic.Uint32

	mu      sync.Mutex
	pending []epochEnd // ended epochs that are not clean yet, oldest first
}

const (
	// firstRowPrefix is the lowest first byte of the keys that the filter tracks.
	firstRowPrefix = kv.KeyspacePrefix
	// memTableBytesPerCell sizes the filter. It takes an eighth of a memtable's memory, and has
	// four cells for each small row in a full memtable.
	memTableBytesPerCell = 32
	// maxPendingEpochs bounds unflushed.pending, and should cover the time that a flush takes.
	// Beyond it the oldest epoch is forgotten, and becomes clean together with the next one.
	maxPendingEpochs = 128
)

// epochEnd holds the journal's sequence numbers at the end of an epoch.
type epochEnd struct {
	epoch   uint32
	numbers [journalSlots]uint64
}

type unflushedCells []atomic.Uint32

func (c unflushedCells) of(key []byte) *atomic.Uint32 {
	i, _ := bits.Mul64(xxhash.Sum64(key), uint64(len(c))) // scales the hash without a division
	return &c[i]
}

// note records the current epoch in the cell of each row that a batch writes. Call it before
// applying the batch to the engine.
func (u *unflushed) note(b *pebble.Batch) error {
	epoch := u.ended.Load() + 1
	for rest := batchrepr.Read(b.Repr()); len(rest) > 0; {
		kind, key, value, _, err := rest.Next()
		switch {
		case err != nil:
			return err
		case kind == pebble.InternalKeyKindRangeDelete && !sameRow(key, value):
			if bytes.Compare(value, []byte{firstRowPrefix}) > 0 &&
				!canary.On(canary.FilterIgnoresSpans) {
				raise(&u.spans, epoch)
			}
		case isRow(key):
			raise(u.cell(key), epoch)
		}
	}
	return nil
}

func isRow(key []byte) bool { return len(key) > 0 && key[0] >= firstRowPrefix }

// sameRow reports whether two engine keys are versions of one row.
func sameRow(a, b []byte) bool {
	first, _, ok := mvcc.DecodeKey(a)
	second, _, _ := mvcc.DecodeKey(b)
	return ok && isRow(first) && bytes.Equal(first, second)
}

func (u *unflushed) cell(engineKey []byte) *atomic.Uint32 {
	row, _, ok := mvcc.DecodeKey(engineKey)
	if !ok {
		return &u.spans
	}
	if u.cells.Load() == nil {
		cells := make(unflushedCells, u.size)
		u.cells.CompareAndSwap(nil, &cells)
	}
	return u.cells.Load().of(row)
}

func raise(cell *atomic.Uint32, epoch uint32) {
	for old := cell.Load(); old < epoch && !cell.CompareAndSwap(old, epoch); {
		old = cell.Load()
	}
}

// advance ends the current epoch, and marks the epochs whose commits are all flushed as clean.
// flushed holds each slot's last flushed sequence number.
func (u *unflushed) advance(j *journal, flushed *[journalSlots]uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	end := epochEnd{epoch: u.ended.Add(1)}
	j.mu.Lock()
	end.numbers = j.written
	j.mu.Unlock()
	u.pending = append(u.pending, end)
	done := 0
	for _, e := range u.pending {
		if !(&segmentUse{needed: e.numbers}).flushed(flushed) &&
			!canary.On(canary.FilterCleansEarly) {
			break
		}
		u.clean.Store(e.epoch)
		done++
	}
	u.pending = slices.Delete(u.pending, 0, max(done, len(u.pending)-maxPendingEpochs))
}

// Tables is a reader that skips the memtables. Its results are correct only for rows for which
// HasAll returns true.
//
// It holds the last clean epoch as of its creation, so all its iterators are opened after that
// epoch was flushed. A later epoch would not do: its flush may be missing from an open iterator.
type Tables struct {
	s     *Store
	clean uint32
}

// Tables returns a reader of the flushed state. It is cheap and safe for concurrent use.
func (st *State) Tables() Tables { return Tables{st.s, st.s.unflushed.clean.Load()} }

// HasAll reports whether t's iterators see everything that was committed to a user key or keyspace
// row before this call. It returns false for all other keys.
func (t Tables) HasAll(key []byte) bool {
	u := &t.s.unflushed
	if canary.On(canary.FilterAheadOfIterator) {
		t.clean = u.clean.Load()
	}
	if !isRow(key) || u.spans.Load() > t.clean {
		return false
	}
	cells := u.cells.Load()
	return cells == nil || cells.of(key).Load() <= t.clean
}

// NewIter implements mvcc.Reader.
func (t Tables) NewIter(o *pebble.IterOptions) (*pebble.Iterator, error) {
	flushed := *o
	flushed.OnlyReadGuaranteedDurable = true
	return t.s.db.NewIter(&flushed)
}
