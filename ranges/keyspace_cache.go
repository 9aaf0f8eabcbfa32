package ranges

import (
	"errors"
	"math"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// Keyspace rows use the row cache too, but with different stamps, because a query does not know its
// keys before its timestamp is fixed, as read_cache.go requires.
//
// Each row hashes to a cell that holds the highest timestamp at which this node staged any row of
// that cell. A row's stamp is the term, the generation and the cell's value. Within a term, only
// this leader's procedures write the keyspace, and each updates its cells before it can be applied.
//
// A query inserts a row only if the cell is at or below the query's timestamp, which the leader
// chose. The query has waited for all writes up to that timestamp and none was staged above it, so
// the row is the newest. The next write to the row is above that timestamp and changes the cell
// permanently. While the stamp is unchanged, the row is therefore the newest, and valid for reads
// at or above its version.

// stagedAt is a hash table of timestamps (512 KiB) shared by all keyspaces on a node. Each cell
// holds the latest timestamp at which any row that hashes to it was staged. It is safe for
// concurrent use.
type stagedAt [1 << 16]atomic.Uint64

// rowHash returns the cache hash of a keyspace row. It differs from the hash that a plain get uses
// for the same key, because the two validate cached rows with different kinds of stamps.
func rowHash(r *Replica, key []byte) uint64 { return ^hashOf(r, key) }

func (s *stagedAt) of(hash uint64) *atomic.Uint64 { return &s[hash%uint64(len(s))] }

// markRow records a write at ts in the row's cell.
func (r *Replica) markRow(key []byte, ts hlc.Timestamp) {
	if r.table.staged == nil {
		return
	}
	cell := r.table.staged.of(rowHash(r, key))
	for old := cell.Load(); old < uint64(ts) && !cell.CompareAndSwap(old, uint64(ts)); {
		old = cell.Load()
	}
}

// hotRows gives a keyspace leader access to the row cache, tied to one published replica state.
// With the zero value, every lookup misses.
type hotRows struct {
	r     *Replica
	state *state
}

// hotRows returns the cache view for a request that began in term.
func (r *Replica) hotRows(s *state, term ids.Term) hotRows {
	if r.table.staged == nil || !s.leads() || s.lead.term != term {
		return hotRows{}
	}
	return hotRows{r, s}
}

// stamp returns a row's current stamp. ok is false if the row may have been written above ts.
func (h hotRows) stamp(key []byte, ts hlc.Timestamp) (hash uint64, s rowcache.Stamp, ok bool) {
	if h.r == nil {
		return 0, s, false
	}
	hash = rowHash(h.r, key)
	s = rowcache.Stamp{
		Term: h.state.lead.term, Generation: ids.Generation(h.state.desc.GetGeneration()),
		Word: h.r.table.staged.of(hash).Load(),
	}
	return hash, s, s.Word <= uint64(ts)
}

// get returns the newest version of a row, if the cache has it and it is at or below ts.
func (h hotRows) get(key []byte, ts hlc.Timestamp) (rowcache.Row, bool) {
	hash, stamp, ok := h.stamp(key, ts)
	if !ok {
		return rowcache.Row{}, false
	}
	return h.r.table.rows.Get(hash, h.r.id, key, stamp, ts)
}

// offer inserts a row that a query read at ts.
func (h hotRows) offer(key []byte, ts hlc.Timestamp, row rowcache.Row) {
	if hash, stamp, ok := h.stamp(key, ts); ok {
		h.r.table.rows.Put(hash, h.r.id, key, stamp, row)
	}
}

// lookup finds the newest versions of keyspace rows, using the cheapest source available: the row
// cache, the flushed tables or the whole engine. Its results include every write applied before it
// was created.
type lookup struct {
	r       *Replica
	head    []byte
	hot     hotRows
	tables  store.Tables
	scans   bool           // all skips the replica's gaps
	all     *mvcc.Iterator // opened on demand
	flushed *mvcc.Iterator // opened on demand; reads only the flushed tables
}

func (r *Replica) lookup(head []byte) lookup {
	s := r.state.Load()
	return lookup{
		r: r, head: head, hot: r.hotRows(s, s.lead.term),
		tables: r.table.cfg.Store.State().Tables(),
	}
}

// iterator returns an iterator over both memtables and flushed tables.
func (l *lookup) iterator() (it *mvcc.Iterator, err error) {
	switch {
	case l.all != nil:
	case l.scans:
		l.all, err = l.r.openSpan(l.head, kv.KeyspaceEnd(l.head))
	default:
		l.all, err = l.r.openKeyspace(l.head)
	}
	return l.all, err
}

func (l *lookup) row(key []byte) (mvccRow, error) { return l.rowUpTo(key, math.MaxInt) }

// rowUpTo is like row, but omits a value that it would have to copy if that exceeds maxValue.
func (l *lookup) rowUpTo(key []byte, maxValue int) (row mvccRow, err error) {
	if len(key) > len(l.head) {
		// bypass the cache for the head row, because the cache does not store its write ID
		if hot, ok := l.hot.get(key, hlc.MaxTimestamp); ok {
			v := mvcc.Version{Timestamp: hot.Version, Value: hot.Value}
			return mvccRow{newest: mvcc.NewestOf(key, v), value: hot.Value}, nil
		}
	}
	if !l.tables.HasAll(key) {
		it, err := l.iterator()
		if err != nil {
			return row, err
		}
		return readRow(it, key, maxValue)
	}
	if l.flushed == nil {
		if l.flushed, err = mvcc.NewIterator(l.tables, l.head, kv.KeyspaceEnd(l.head)); err != nil {
			return row, err
		}
	}
	return readRow(l.flushed, key, maxValue)
}

func (l *lookup) close() (err error) {
	for _, it := range [...]*mvcc.Iterator{l.all, l.flushed} {
		if it != nil {
			err = errors.Join(err, it.Close())
		}
	}
	l.all, l.flushed = nil, nil
	return err
}

func readRow(it *mvcc.Iterator, key []byte, maxValue int) (row mvccRow, err error) {
	n, v, err := it.Newest(key)
	if len(v.Value) > maxValue {
		return mvccRow{omitted: len(v.Value)}, err
	}
	if err != nil || !n.Found || n.Tombstone {
		return mvccRow{newest: n}, err
	}
	return mvccRow{newest: n, value: append([]byte{}, v.Value...)}, nil
}
