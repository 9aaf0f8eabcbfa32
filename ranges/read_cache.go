package ranges

import (
	"bytes"
	"fmt"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/invariant"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// The row cache holds the newest version of hot keys in ranges that this node leads. A row's stamp
// shows whether it is still the newest acknowledged version. It consists of the term and generation
// in which the row was read, and the number of finished writes in its stripe.
//
// A get uses and fills the cache only if its stripe has no write or lock in flight after its
// timestamp is fixed, and none has finished since just before. A hit therefore returns what the
// iterator would, which builds with assertions verify. Within a term and a generation, only this
// leader's writes change the rows, and each changes its stripe's count for good. Garbage collection
// never removes a newest value. A timestamp that the client chose may be in the past, so such a get
// fills the cache only if its iterator has no newer version (read.lookUp).
//
// The generation must also stay the same from before the timestamp is fixed until the read ends. A
// key that left in a split and returned in a merge may have been written on another node, above the
// timestamp and in another stripe.
//
// A cached row serves a get that has passed all checks except the iterator's, provided that its
// stamp is current and its version is at or below the get's timestamp, where it has not expired.

// missed is a sentinel stripe word for a read that may have missed a write. It keeps the row from
// being cached.
const missed = 1

func hashOf(r *Replica, key []byte) uint64 { return rowcache.Hash(r.id, key) }

func (rd *read) stamp(s *state) rowcache.Stamp {
	return rowcache.Stamp{
		Term:       rd.term,
		Generation: ids.Generation(s.desc.GetGeneration()),
		Word:       ended(rd.word),
	}
}

// fromCache answers a get from the cache, or returns nil.
func (rd *read) fromCache() *kv.Response {
	if !rd.cached || rd.word == missed || rd.ts <= rd.state.threshold {
		return nil
	}
	row, ok := rd.r.table.rows.Lookup(rd.hash, rd.r.id, rd.req.Key, rd.stamp(rd.state), rd.ts)
	if !ok || kv.Expired(row.Expiry, rd.ts) && !canary.On(canary.ExpiryIgnoredByCache) {
		return nil
	}
	if invariant.Enabled && !canary.On(canary.StaleRow) { // the checkers must find that bug
		rd.assertStored(row)
	}
	rd.witness()
	rd.r.countRead(rd.req.Key, nil, len(rd.req.Key)+len(row.Value))
	return &kv.Response{
		Found: true, Timestamp: row.Version, Value: row.Value, Instant: rd.snapshotTimestamp(),
		Count: rd.exact(), Expiry: row.Expiry, Quiet: rd.isQuiet(row.Version, row.Expiry),
	}
}

// assertStored checks a cached row against the engine.
func (rd *read) assertStored(row rowcache.Row) {
	it, err := mvcc.NewIterator(rd.r.table.cfg.Store.State().DB(), nil, nil)
	if err != nil {
		return
	}
	defer rd.r.table.closeView(&readView{all: it})
	if now, there := rd.r.afterOpen(); !there || rd.checkAgain(now, rd.state) != nil {
		return
	}
	v, _, err := it.Get(rd.req.Key, rd.ts)
	invariant.Check(err != nil || v.Timestamp == row.Version && !v.Tombstone &&
		v.Expiry == row.Expiry && bytes.Equal(v.Value, row.Value),
		"%v: at %d the row cache has version %d of %q, and the engine has %d",
		rd.r.id, rd.ts, row.Version, rd.req.Key, v.Timestamp)
}

// toCache inserts a get's result into the cache. The cache and the response share the value, and
// neither modifies it.
func (rd *read) toCache(now *state, resp *kv.Response) {
	if !rd.cached || !resp.Found || rd.word == missed ||
		!now.lead.isLeader || now.lead.term != rd.term ||
		ids.Generation(now.desc.GetGeneration()) != rd.generation {
		return
	}
	rd.r.table.rows.Fill(rd.hash, rd.r.id, rd.req.Key, rd.stamp(now),
		rowcache.Row{Version: resp.Timestamp, Value: resp.Value, Expiry: resp.Expiry})
}

// openRowCache creates the cache if it is configured.
func (t *Table) openRowCache() error {
	if t.cfg.RowCacheBytes <= 0 {
		return nil
	}
	var err error
	if t.rows, err = rowcache.New(t.cfg.RowCacheBytes); err != nil {
		return fmt.Errorf("open row cache: %w", err)
	}
	t.staged = new(stagedAt)
	return nil
}

// ResizeCaches changes Config.RowCacheBytes, unless that is 0, and Config.ChangeBufferBytes.
func (t *Table) ResizeCaches(rows, changeBuffers int64) {
	t.rows.Resize(rows)
	t.buffers.limit.Store(changeBuffers)
}

// Close closes the row cache. Later requests are served without it.
func (t *Table) Close() { t.rows.Close() }

// WaitRowCache waits until the row cache has processed all pending inserts, so that a replayed
// simulation has the same hits. It is safe for concurrent use.
func (t *Table) WaitRowCache() { t.rows.Wait() }

// RowCache returns the row cache's statistics, which are zero if it is disabled.
func (t *Table) RowCache() rowcache.Stats { return t.rows.Stats() }

// A lease read runs on its caller's goroutine and cannot access the latches, which belong to the
// Raft worker. It uses stripes instead, which count the unfinished and finished writes per group of
// keys.
//
// The rule for writers: announce the write, then take its timestamp from the clock. Retract it once
// it is visible in the engine and the resulting state is published, or once it can never take
// effect, or once the loss of leadership is published.
//
// The rule for readers: fix the timestamp with the clock, then check the stripe.
//
// There is one clock, and it only advances. If a write's timestamp is at or below a read's, the
// writer read the clock first (an explicit read timestamp advances the clock, so later writers get
// a higher one), and it announced the write before that. If the reader finds the write still
// announced, it waits for it on the Raft worker. If the write has been retracted, then either an
// iterator opened afterwards sees it, or it never takes effect, or the state loaded afterwards
// shows that leadership is lost and the read is refused. Any other write has a higher timestamp.
//
// Keys that share a stripe are indistinguishable, so a read may go to the worker unnecessarily, but
// it never misses a write.

// stripeCount is the number of stripes per node, 256 KiB in total. With 1,000 writes in flight, one
// get in 16 finds its stripe busy because of another key. Stripes are not padded to cache lines,
// which would take 1 MiB. False sharing is rare, because each cache line holds only 4 of the 16,384
// stripes.
const stripeCount = 1 << 14

// stripe packs two counters into one word: writes in flight in the low stripeBits bits, and
// finished writes in the rest. The finished count wraps only after 2^40 writes, so if the word
// showed no write in flight and is unchanged, no write has touched the stripe.
type stripe struct {
	word atomic.Uint64
	// unlocked is inFlight.unlocked for the stripe's keys. It is published before word changes.
	unlocked highWater
}

const (
	stripeBits = 24
	// adding this decrements the in-flight count and increments the finished count
	stripeEnd = 1<<stripeBits - 1
)

// quiet reports whether a word shows no write or lock in flight.
func quiet(word uint64) bool { return word&stripeEnd == 0 }

// ended returns a word's count of finished writes.
func ended(word uint64) uint64 { return word >> stripeBits }

// stripes is shared by all replicas on a node, and a key's hash includes its range ID
// (rowcache.Hash). It is safe for concurrent use.
type stripes [stripeCount]stripe

func (s *stripes) of(hash uint64) *stripe { return &s[hash%stripeCount] }

// inFlight summarizes a range's latches for goroutines other than its Raft worker.
type inFlight struct {
	// writes is the number of writes that are announced and not retracted. Scans check it.
	writes atomic.Int32
	// splits counts the splits and merge freezes in progress. A split is counted from before its
	// proposal until both halves are published. Every read checks it; see "Splits and reads" in
	// doc.go.
	splits atomic.Int32
	// locks is the number of keys locked by transactions. Locks are also counted in writes.
	locks atomic.Int32
	// resolved is the highest commit timestamp of a cross-range transaction resolved here in this
	// term. It is published before the transaction's locks are released; see "Rules for reads" in
	// txn.go.
	resolved atomic.Uint64
	// unlocked is a timestamp from when locks were last released. It is published before locks and
	// the stripes are decremented; see read.exact and read_quiet.go.
	unlocked atomic.Uint64
	// finished is at or above unlocked, and the timestamps of this leader's finished writes.
	finished highWater
	// serving is a timestamp from when this leader began to serve all of its keys.
	serving highWater
}

// resolvedAt records a commit timestamp. It must run on the Raft worker.
func (m *inFlight) resolvedAt(ts hlc.Timestamp) {
	m.resolved.Store(max(m.resolved.Load(), uint64(ts)))
}
