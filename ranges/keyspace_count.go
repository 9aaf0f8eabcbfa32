package ranges

import (
	"bytes"
	"encoding/binary"
	"slices"
	"sort"
	"sync"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/ranges/procedure"
	"github.com/flotilla-kv/flotilla/store/mvcc"
	"github.com/flotilla-kv/flotilla/store/rowcache"
)

// A keyspace's leader caches the number of rows in a span, together with the timestamp at which
// they were counted. It also logs the creations and deletions of counted rows. The count at another
// timestamp is the cached one, adjusted by the logged changes in between.
//
// The result is exact if the log has every change between the two timestamps:
//
//   - Within a term, only this leader's procedures write the keyspace, and they write above the
//     term's low-water mark. A log and its counts belong to one term.
//   - A procedure's changes are logged when its entry is applied. An attempt that fails logs
//     nothing, and neither does a retry that is answered by a replay.
//   - They are logged before the procedure retracts its write and releases its latch. A query has
//     waited for that for all writes at or below its timestamp, and so had the query that counted.
//   - The log records the timestamp up to which it has discarded changes.

// countLog is the log of one leadership. It is safe for concurrent use.
type countLog struct {
	term       ids.Term
	start, end []byte // the span of the counted rows

	mu      sync.Mutex
	from    hlc.Timestamp // changes has every applied change above this timestamp
	changes []countChange // sorted by timestamp; elements are never modified
	bytes   int
	// recording is set by a count, and cleared if the log fills up without another one. A keyspace
	// whose keys are not counted therefore uses no memory.
	recording bool
	wanted    bool // a query has counted since the log was last trimmed
}

// countChange is the creation (+1) or deletion (-1) of a counted row.
type countChange struct {
	key   []byte
	at    hlc.Timestamp
	delta int64
}

const (
	// maxCountLogBytes limits a keyspace's log. A full log drops its older half, and spans that
	// were last counted before then are counted again.
	maxCountLogBytes = 1 << 20
	countChangeBytes = 48 // without the key
)

func (c *countChange) bytes() int { return countChangeBytes + len(c.key) }

// startCountLog starts the log of a new leader, if the range is a keyspace whose counts can be
// cached.
func (r *Replica) startCountLog(s *state) {
	t := r.table
	if !r.isKeyspace() || t.rows == nil || t.cfg.Interpreter == nil {
		return
	}
	l := &countLog{term: s.lead.term, from: s.lead.lowWater}
	l.start, l.end = t.cfg.Interpreter.Counted(s.desc.GetStart())
	r.counts.Store(l)
}

// noteCount remembers whether a staged row changes a count. before is the version that it replaces.
func (x *procedureRun) noteCount(row *procedure.Row, before mvcc.Newest, ts hlc.Timestamp) {
	l := x.w.r.counts.Load()
	existed := before.Found && !before.Tombstone
	if l == nil || existed != row.Delete ||
		bytes.Compare(row.Key, l.start) < 0 || bytes.Compare(row.Key, l.end) >= 0 {
		return
	}
	c := countChange{key: row.Key, at: ts, delta: 1}
	if row.Delete {
		c.delta = -1
	}
	x.counted = append(x.counted, c)
}

// logCounts logs the changes of a procedure that has ended.
func (x *procedureRun) logCounts(v proposalOutcome) {
	l := x.w.r.counts.Load()
	if l != nil && len(x.counted) > 0 && (v == applied || canary.On(canary.CountsFailedWrite)) {
		l.append(x.counted, x.w.r.table.cfg.piece(maxCountLogBytes))
	}
}

// append logs changes that are above all logged ones, and keeps the log within limit bytes.
func (l *countLog) append(changes []countChange, limit int) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.recording {
		l.from = changes[len(changes)-1].at
		return
	}
	l.changes = append(l.changes, changes...)
	for i := range changes {
		l.bytes += changes[i].bytes()
	}
	if l.bytes <= limit {
		return
	}
	keep := limit / 2
	if l.recording, l.wanted = l.wanted, false; !l.recording {
		keep = 0
	}
	n := 0
	for ; l.bytes > keep; n++ {
		l.bytes -= l.changes[n].bytes()
	}
	l.from = l.changes[n-1].at
	l.changes = slices.Clone(l.changes[n:]) // queries may still be reading the old array
}

// want makes the log record changes from now on.
func (l *countLog) want() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.wanted, l.recording = true, true
}

// between returns the changes in (after, upto]. ok is false if some may have been discarded.
func (l *countLog) between(after, upto hlc.Timestamp) (changes []countChange, ok bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	above := func(ts hlc.Timestamp) int {
		return sort.Search(len(l.changes), func(i int) bool { return l.changes[i].at > ts })
	}
	return l.changes[above(after):above(upto)], after >= l.from
}

// count returns the number of rows in [start, end) at ts, and calls scan if it cannot derive the
// number from the cache. REQUIRES: the query has waited for all writes at or below ts.
func (h hotRows) count(start, end []byte, ts hlc.Timestamp, scan func() (int64, bool)) int64 {
	var l *countLog
	if h.r != nil {
		l = h.r.counts.Load()
	}
	if l == nil || l.term != h.state.lead.term ||
		bytes.Compare(start, l.start) < 0 || bytes.Compare(end, l.end) > 0 {
		n, _ := scan()
		return n
	}
	l.want()
	r, stamp := h.r, rowcache.Stamp{Term: l.term}
	key := make([]byte, 1, 1+binary.MaxVarintLen32+len(start)+len(end)) // no row key starts with 0
	key = append(append(binary.AppendUvarint(key, uint64(len(start))), start...), end...)
	hash := rowHash(r, key)
	cached, known := r.table.rows.Get(hash, r.id, key, stamp, hlc.MaxTimestamp)
	var changes []countChange
	if known {
		changes, known = l.between(min(cached.Version, ts), max(cached.Version, ts))
	}
	n, _ := binary.Varint(cached.Value)
	switch {
	case !known:
		n, known = scan()
	case len(changes) == 0:
		return n
	case ts > cached.Version:
		n += netChange(changes, start, end)
	default:
		n -= netChange(changes, start, end)
	}
	if known && ts > cached.Version {
		r.table.rows.Put(hash, r.id, key, stamp,
			rowcache.Row{Version: ts, Value: binary.AppendVarint(nil, n)})
	}
	return n
}

// netChange returns the sum of the changes in [start, end).
func netChange(changes []countChange, start, end []byte) (n int64) {
	for i := range changes {
		if c := &changes[i]; bytes.Compare(start, c.key) <= 0 && bytes.Compare(c.key, end) < 0 {
			n += c.delta
		}
	}
	return n
}
