package ranges

import (
	"bytes"
	"errors"
	"slices"

	"github.com/tidwall/btree"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ranges/latch"
	"github.com/flotilla-kv/flotilla/store/mvcc"
)

// A procedure whose scans are short is pipelined like any other, so that unrelated etcd locks share
// a round of consensus. Its scans merge the rows on disk with the unapplied rows of their span.
// That is the state after all earlier procedures: it runs on the Raft worker, which also applies
// the entries, so each row of an earlier procedure is either on disk or unapplied.
//
// It has a budget, because it blocks the worker. Beyond that, its result is discarded and it runs
// again exclusively. A run has no effect but its result, so it may be repeated.
//
// A trial run on the caller's goroutine comes first. It loads the blocks that the worker will read,
// and sends most long scans to the exclusive path at once.

// The budget counts deleted keys too, and the values that are read by key.
const (
	maxPipelinedKeys  = 256
	maxPipelinedBytes = 128 << 10
	// minPipelinedKeys is the lowest limit that Config.Pieces may cause.
	minPipelinedKeys = 8
)

var errLongScan = errors.New("the procedure reads too much to run on the Raft worker")

// runMode says where a procedure runs, and therefore which rows it sees.
type runMode uint8

const (
	pipelined runMode = iota // on the Raft worker, after the procedures in flight
	exclusive                // off the worker, with no write in flight
	trial                    // off the worker, without the procedures in flight
)

// try makes the trial run, and chooses the procedure's latch.
func (x *procedureRun) try() error {
	v := x.newView(trial)
	x.runOn(v)
	v.close()
	if errors.Is(v.err, errLongScan) {
		x.makeExclusive()
		return nil
	}
	return v.err
}

func (x *procedureRun) makeExclusive() {
	x.w.hold = latch.Hold{Keys: x.w.hold.Keys, Exclusive: true}
	x.deadline = x.w.r.table.cfg.Physical.Monotonic() + maxScanWait
}

// retryExclusively discards a pipelined run that has exceeded its budget.
func (x *procedureRun) retryExclusively() {
	w := x.w
	w.r.latches.Release(&w.hold)
	x.makeExclusive()
	w.r.latches.Acquire(&w.hold, w)
}

// charge counts a key that a procedure with a budget has read. It returns false if that has failed.
func (v *procedureView) charge(keys, size int) bool {
	v.readKeys, v.readBytes = v.readKeys+keys, v.readBytes+size
	limit := max(v.x.w.r.table.cfg.piece(maxPipelinedKeys), minPipelinedKeys)
	if v.err == nil && (v.readKeys > limit || v.readBytes > maxPipelinedBytes) {
		v.err = errLongScan
	}
	return v.err == nil
}

// visitShort is Visit for a procedure that does not run exclusively.
func (v *procedureView) visitShort(start, end []byte, visit func(key, value []byte) bool) {
	unapplied, more := v.unappliedIn(start, end), true
	visitUnapplied := func() {
		key := []byte(unapplied[0])
		unapplied = unapplied[1:]
		// The row is in memory, so this does not move the iterator.
		value := v.look(key).value
		more = v.charge(0, len(value)) && (value == nil || visit(key, value))
	}
	err := v.disk.all.EachNewest(start, end, hlc.MaxTimestamp,
		func(key, value []byte, newest mvcc.Newest) bool {
			for more && len(unapplied) > 0 && unapplied[0] < string(key) {
				visitUnapplied()
			}
			switch more = more && v.charge(1, len(key)+len(value)); {
			case !more:
			case len(unapplied) > 0 && unapplied[0] == string(key):
				visitUnapplied()
			case !newest.Tombstone:
				more = visit(key, value)
			}
			return more
		})
	if v.err == nil {
		v.err = err
	}
	for more && v.err == nil && len(unapplied) > 0 {
		visitUnapplied()
	}
}

// scanShort is Scan for such a procedure. It reads one row at a time, since visit may read too.
func (v *procedureView) scanShort(start, end []byte, visit func(key, value []byte) bool) {
	for {
		var key, value []byte
		v.visitShort(start, end, func(k, stored []byte) bool {
			key, value = bytes.Clone(k), append([]byte{}, stored...)
			return false
		})
		if key == nil || v.err != nil || !visit(key, value) {
			return
		}
		start = slices.Concat(key, []byte{0})
	}
}

// unappliedIn returns the keys of a span's unapplied rows, including deletions, in order.
func (v *procedureView) unappliedIn(start, end []byte) (keys []string) {
	if v.mode == trial || canary.On(canary.ScanMissesUnapplied) {
		return nil
	}
	r := v.x.w.r
	index := r.indexUnapplied()
	var ended []string
	index.keys.Ascend(string(start), func(key string) bool {
		if key >= string(end) {
			return false
		}
		if rec := r.recent.key(key); rec == nil || rec.inFlight == 0 {
			ended = append(ended, key)
			return true
		}
		keys = append(keys, key)
		return v.charge(1, len(key))
	})
	for _, key := range ended {
		index.keys.Delete(key)
	}
	return keys
}

// unappliedRows orders the keys of a keyspace's unapplied rows, and may have others too. It exists
// only while procedures scan, so that plain puts do not pay for it.
type unappliedRows struct {
	keys btree.Set[string]
	left int // how many keys may be added before it is dropped
}

// minUnappliedAdds is how many keys an index takes at least. Rebuilding it after as many as it
// began with costs constant time for each.
const minUnappliedAdds = 1024

func (r *Replica) indexUnapplied() *unappliedRows {
	if r.recent.unapplied != nil {
		return r.recent.unapplied
	}
	index := &unappliedRows{}
	add := func(writes []*pendingWrite) {
		for _, w := range writes {
			for i := range w.undo {
				index.keys.Insert(w.undo[i].key)
			}
		}
	}
	for _, p := range slices.Concat(r.pending.queue, r.open.closed) {
		add(p.writes)
	}
	add(r.open.writes)
	index.left = max(index.keys.Len(), minUnappliedAdds)
	r.recent.unapplied = index
	return index
}

// noteUnapplied adds a staged row to the index, if there is one.
func (m *recentWrites) noteUnapplied(key string) {
	if index := m.unapplied; index != nil {
		index.keys.Insert(key)
		if index.left--; index.left == 0 {
			m.unapplied = nil
		}
	}
}
