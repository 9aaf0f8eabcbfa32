package ranges

import (
	"math"
	"strconv"

	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges/latch"
)

// A counter is a key whose value is a decimal integer, and a missing key counts as 0. An addition
// depends on the current value, so it would normally wait for the previous write to be applied.
// Instead, recentWrites tracks the pending value of a recently updated counter. Additions are then
// pipelined like blind writes, and one counter sustains thousands per second.
//
// This is safe because an addition is applied only if all earlier ones were: they share a term and
// bounds, and any change of bounds latches out all writes.

// counterValue is a counter's value after the last evaluated write, if known.
type counterValue struct {
	known bool
	n     int64
}

func checkAdd(t *Table, req *kv.Request) *kv.Response {
	if _, err := strconv.ParseInt(string(req.Value), 10, 64); err != nil {
		return invalid("the increment is not a 64-bit integer")
	}
	if resp := validateKey(req.Key); resp != nil {
		return resp
	}
	return t.validateLifetime(req.Key, req.Lifetime, false)
}

func fillAdd(w *write, req *kv.Request) {
	delta, _ := strconv.ParseInt(string(req.Value), 10, 64) // validated by checkAdd
	w.add(op{
		key: req.Key, identity: req.Identity, lifetime: req.Lifetime, adds: true, delta: delta,
	})
}

// prepareAdd decides whether an addition must wait for earlier writes. REQUIRES: on the Raft
// worker, before latches are acquired.
func (w *write) prepareAdd() {
	w.hold.Exclusive = !w.r.recent.number(w.ops[0].name).known
}

// sum computes an addition's result. ready is false if the current value is unknown and the latch
// is shared, in which case the write must retry with an exclusive latch.
func (w *write) sum() (resp *kv.Response, ready bool) {
	o := &w.ops[0]
	have := w.r.recent.number(o.name)
	switch {
	case o.expired:
		have.n = 0
	case have.known:
	case !w.hold.Exclusive:
		return nil, false
	case o.currentFound:
		n, err := strconv.ParseInt(string(o.current.Value), 10, 64)
		if err != nil {
			return &kv.Response{
				Code: kv.CodeConflict, Found: true, Value: o.current.Value,
				Timestamp: o.current.Timestamp, Message: "the value is not a 64-bit integer",
			}, true
		}
		have.n = n
	}
	if o.delta > 0 && have.n > math.MaxInt64-o.delta ||
		o.delta < 0 && have.n < math.MinInt64-o.delta {
		return &kv.Response{
			Code: kv.CodeConflict, Found: true, Value: strconv.AppendInt(nil, have.n, 10),
			Timestamp: o.newest.Timestamp, Message: "the sum overflows a 64-bit integer",
		}, true
	}
	o.total = have.n + o.delta
	o.value = strconv.AppendInt(nil, o.total, 10)
	return nil, true
}

// retryExclusive reacquires the write's latches in exclusive mode.
func (w *write) retryExclusive() {
	w.r.latches.Release(&w.hold)
	keys := w.hold.Keys
	w.hold = latch.Hold{Keys: keys, Exclusive: true, Ticket: w.hold.Ticket}
	w.r.latches.Acquire(&w.hold, w)
}

// number returns the cached value of a counter.
func (m *recentWrites) number(k string) counterValue {
	if r := m.key(k); r != nil {
		return r.number
	}
	return counterValue{}
}
