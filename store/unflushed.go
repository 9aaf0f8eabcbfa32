package store

import (
	"bytes"
	"sync"
	"sync/atomic"

	"github.com/cespare/xxhash/v2"
	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/batchrepr"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// unflushed is a filter of the rows of keyspaces that memtables may have. Pebble has filters for
// tables only, and a search of its skip lists costs more than all else that a program does, also
// for a row that was never written.
//
// Time is divided into epochs. Before the engine gets a commit, and after the journal has numbered
// it, the commit raises the cell of each of its rows to the present epoch. An epoch ends first, and
// the journal's numbers are noted afterwards: so they cover every commit that has used the epoch.
// When the tables contain those numbers, the epoch is clean. A row whose cell is not above the
// clean epoch has nothing in a memtable. Rows that share a cell are only searched without need.
type unflushed struct {
	cells atomic.Pointer[unflushedCells] // nil: no row of a keyspace was written in this life
	spans atomic.Uint32                  // the cell of all rows, for deletions of spans
	ended atomic.Uint32                  // the present epoch is the next one
	clean atomic.Uint32

	mu      sync.Mutex
	numbers [journalSlots]uint64 // of the journal, after the last epoch had ended
}

// unflushedCells has 8 MiB: four cells for each of the small rows that two memtables hold.
type unflushedCells [1 << 21]atomic.Uint32

func (c *unflushedCells) of(key []byte) *atomic.Uint32 {
	return &c[xxhash.Sum64(key)%uint64(len(c))]
}

// note marks the rows of a batch that the engine is about to get.
func (u *unflushed) note(b *pebble.Batch) error {
	epoch := u.ended.Load() + 1
	for rest := batchrepr.Read(b.Repr()); len(rest) > 0; {
		kind, key, value, _, err := rest.Next()
		switch {
		case err != nil:
			return err
		case kind == pebble.InternalKeyKindRangeDelete:
			if bytes.Compare(key, []byte{kv.KeyspacePrefix + 1}) < 0 &&
				bytes.Compare(value, []byte{kv.KeyspacePrefix}) > 0 {
				raise(&u.spans, epoch)
			}
		case len(key) > 0 && key[0] == kv.KeyspacePrefix:
			raise(u.cell(key), epoch)
		}
	}
	return nil
}

func (u *unflushed) cell(engineKey []byte) *atomic.Uint32 {
	row, _, ok := mvcc.DecodeKey(engineKey)
	if !ok {
		return &u.spans
	}
	if u.cells.Load() == nil {
		u.cells.CompareAndSwap(nil, new(unflushedCells))
	}
	return u.cells.Load().of(row)
}

func raise(cell *atomic.Uint32, epoch uint32) {
	for old := cell.Load(); old < epoch && !cell.CompareAndSwap(old, epoch); {
		old = cell.Load()
	}
}

// advance ends the present epoch if the one before it has become clean. flushed are the numbers
// that the tables contain.
func (u *unflushed) advance(j *journal, flushed *[journalSlots]uint64) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if !(&segmentUse{needed: u.numbers}).flushed(flushed) {
		return
	}
	u.clean.Store(u.ended.Load())
	u.ended.Add(1)
	j.mu.Lock()
	defer j.mu.Unlock()
	u.numbers = j.written
}

// Tables reads the state without the memtables. That is enough for rows of which HasAll says so.
type Tables struct {
	s     *Store
	clean uint32
}

// Tables returns a reader of what is flushed. Any goroutine; cheap.
func (st *State) Tables() Tables { return Tables{st.s, st.s.unflushed.clean.Load()} }

// HasAll says whether each iterator of t shows all that was committed to a row of a keyspace before
// this call. Of other keys it says false.
func (t Tables) HasAll(key []byte) bool {
	u := &t.s.unflushed
	if len(key) == 0 || key[0] != kv.KeyspacePrefix || u.spans.Load() > t.clean {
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
