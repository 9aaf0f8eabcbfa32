// Package reqtrace records how long a request spends in each stage on a node, for the slow-request
// log. It reads no clock: callers pass readings of one monotonic clock.
package reqtrace

import (
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ids"
)

// Stage is a part of a request's life.
type Stage uint8

// The stages. A leader replicates an entry while it syncs its own journal, and needs both to apply
// it. The time until the sync ends is Fsync, and only the rest is Raft.
const (
	Queue    Stage = iota // backpressure, rate limits, waiting for a worker, and evaluation
	LockWait              // waiting for transactions, and for other writes to the same keys
	Raft                  // waiting for a quorum or a leader
	Fsync                 // waiting for the leader's journal
	Apply                 // from the commit until the response; for a read, reading the data
	Forward               // finding and reaching the leader on another node

	stages    = iota
	stageBits = 3
)

// Trace follows one request. The zero value is ready for use, and a nil Trace ignores Enter.
//
// One goroutine at a time works on a request and calls Enter. The fields are atomic because a
// caller that has timed out calls Times while that work continues.
type Trace struct {
	// current holds the time of the last Enter above stageBits, and its stage plus 1 in those bits.
	current atomic.Int64
	micros  [stages]atomic.Uint32 // of ended stages, except Queue
	deleted atomic.Uint32
	visited atomic.Uint32
	blocked atomic.Pointer[string]
	// Range is the range that the request was routed to. It belongs to the submitting goroutine.
	Range ids.RangeID
}

// Enter ends the current stage and begins s.
func (t *Trace) Enter(s Stage, now time.Duration) {
	if t == nil {
		return
	}
	if previous, since, ok := t.load(); ok {
		now = max(now, since) // a batch's clock reading may precede the request's own
		if previous != Queue {
			t.micros[previous].Add(uint32((now - since) / time.Microsecond))
		}
	}
	t.current.Store(int64(now)<<stageBits | int64(s+1))
}

// AddDeletedKeys counts deleted keys that the request has stepped over. A nil Trace ignores them.
func (t *Trace) AddDeletedKeys(n int) {
	if t != nil && n > 0 {
		t.deleted.Add(uint32(n))
	}
}

// DeletedKeys returns the sum of AddDeletedKeys.
func (t *Trace) DeletedKeys() int { return int(t.deleted.Load()) }

// AddVisitedKeys counts keys that the request has scanned on this node. A nil Trace ignores them.
func (t *Trace) AddVisitedKeys(n int) {
	if t != nil && n > 0 {
		t.visited.Add(uint32(n))
	}
}

// TakeVisitedKeys returns the sum of AddVisitedKeys since its last call. It accepts nil.
func (t *Trace) TakeVisitedKeys() int {
	if t == nil || t.visited.Load() == 0 {
		return 0
	}
	return int(t.visited.Swap(0))
}

// SetBlockedKey records the internal key for which a write or a reservation waits, unless that is
// empty. A nil Trace ignores it.
func (t *Trace) SetBlockedKey(key string) {
	if t != nil && key != "" {
		t.blocked.Store(new(key))
	}
}

// BlockedKey returns the key of the last SetBlockedKey, or "". It accepts nil.
func (t *Trace) BlockedKey() string {
	if t == nil || t.blocked.Load() == nil {
		return ""
	}
	return *t.blocked.Load()
}

func (t *Trace) load() (s Stage, since time.Duration, ok bool) {
	word := t.current.Load()
	return Stage(word&(1<<stageBits-1)) - 1, time.Duration(word >> stageBits), word != 0
}

// Times holds a duration for each Stage.
type Times [stages]time.Duration

// Times divides the time from began until now among the stages. The time before the first Enter is
// Queue. However, a read that is served at once never calls Enter, so that it needs no clock
// reading, and all its time is Apply.
func (t *Trace) Times(began, now time.Duration, read bool) (times Times) {
	for s := range times {
		times[s] = time.Duration(t.micros[s].Load()) * time.Microsecond
	}
	if s, since, ok := t.load(); ok {
		times[s] += max(now-since, 0)
	} else if read {
		times[Apply] = now - began
	}
	left := now - began
	for s := Queue + 1; s < stages; s++ {
		times[s] = min(times[s], left)
		left -= times[s]
	}
	times[Queue] = left
	return times
}

// reportPrefix begins the text in which a leader reports a range ID and its stages, in
// microseconds, to the node that forwarded a request. Every forwarded request carries one, so it is
// written and read without package fmt.
const reportPrefix = "stages "

// Report returns the text for Trace.Return. It ends with any deleted keys.
func (t *Trace) Report(times Times) string {
	text := strconv.AppendUint(append(make([]byte, 0, 64), reportPrefix...), uint64(t.Range), 10)
	for _, d := range times[:Forward] {
		text = strconv.AppendInt(append(text, ' '), d.Microseconds(), 10)
	}
	if n := t.deleted.Load(); n > 0 {
		text = strconv.AppendUint(append(text, ' '), uint64(n), 10)
	}
	return string(text)
}

// parseReport is the inverse of Trace.Report.
func parseReport(text string) (r ids.RangeID, micros [Forward]uint32, deleted uint32, ok bool) {
	if text, ok = strings.CutPrefix(text, reportPrefix); !ok {
		return 0, micros, 0, false
	}
	next := func(bits int) uint64 {
		var word string
		word, text, _ = strings.Cut(text, " ")
		n, err := strconv.ParseUint(word, 10, bits)
		ok = ok && err == nil
		return n
	}
	r = ids.RangeID(next(64))
	for s := range micros {
		micros[s] = uint32(next(32))
	}
	if text != "" {
		deleted = uint32(next(32))
	}
	return r, micros, deleted, ok
}

// Return ends the Forward stage, and moves the time that the leader has reported from it to the
// leader's stages. Any other text, such as an error message, is ignored.
func (t *Trace) Return(report string, now time.Duration) {
	if t == nil {
		return
	}
	t.Enter(Queue, now)
	r, m, deleted, ok := parseReport(report)
	if !ok {
		return
	}
	t.Range = r
	t.deleted.Add(deleted)
	left := t.micros[Forward].Load()
	for s, micros := range m {
		micros = min(micros, left)
		left -= micros
		t.micros[s].Add(micros)
	}
	t.micros[Forward].Store(left)
}
