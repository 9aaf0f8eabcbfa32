package ranges

import (
	"strconv"

	"github.com/flotilla-kv/flotilla/internal/canary"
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
//
// A transaction's additions are pipelined in the same way, unless they are in a lock request. That
// shares the key with other additions (txn_counter.go), or else stores the sum and excludes other
// writes until it is resolved.

// counterValue is a counter's value after the last evaluated write, if known.
type counterValue struct {
	known bool
	n     int64
}

func validateIncrement(value []byte) *kv.Response {
	if _, err := strconv.ParseInt(string(value), 10, 64); err != nil {
		return invalid("the increment is not a 64-bit integer")
	}
	return nil
}

func checkAdd(t *Table, req *kv.Request) *kv.Response {
	if resp := validateIncrement(req.Value); resp != nil {
		return resp
	}
	if resp := validateKey(req.Key); resp != nil {
		return resp
	}
	return t.validateLifetime(req.Key, req.Lifetime, false)
}

func fillAdd(w *write, req *kv.Request) {
	w.addKey(req, op{value: req.Value, lifetime: req.Lifetime, adds: true})
}

// newValue returns the value that the op writes.
func (o *op) newValue() []byte {
	if o.adds {
		return strconv.AppendInt(nil, o.total, 10)
	}
	return o.value
}

// sumAll computes the results of the write's additions. It returns false if it has ended or
// restarted the write.
func (w *write) sumAll() bool {
	for i := range w.ops[:w.writes] {
		o := &w.ops[i]
		shares := o.adds && w.hold.Shares(o.name)
		if !o.adds || shares && w.mayShare(o) {
			continue
		}
		if shares && !w.r.latches.Unshare(&w.hold, o.name) {
			resp := about(i, locked())
			resp.Count = kv.CannotShare
			w.end(resp)
			return false
		}
		resp, ready := w.sum(o)
		if !ready {
			w.retryExclusive()
			return false
		}
		if resp == nil {
			continue
		}
		if w.req.Verb != kv.VerbAdd { // a transaction would retry a conflict
			resp = about(i, invalid(resp.Message))
		}
		w.fail(resp)
		return false
	}
	return true
}

// sum computes an addition's result. ready is false if a write in flight hides the current value,
// or if a failure would report a sum that is not committed. The write must then retry with an
// exclusive latch.
func (w *write) sum(o *op) (resp *kv.Response, ready bool) {
	n, resp, ready := w.number(o)
	switch {
	case resp != nil || !ready:
		return resp, ready
	case !overflows(n, o.delta()):
		o.total = n + o.delta()
		return nil, true
	case !w.hold.Excludes(o.name):
		return nil, false
	}
	return &kv.Response{
		Code: kv.CodeConflict, Found: true, Value: strconv.AppendInt(nil, n, 10),
		Timestamp: o.newest.Timestamp, Message: "the sum overflows a 64-bit integer",
	}, true
}

func (o *op) delta() int64 {
	n, _ := strconv.ParseInt(string(o.value), 10, 64) // see validateIncrement
	return n
}

// number returns the value to which an op adds. The other results are as for sum.
func (w *write) number(o *op) (n int64, resp *kv.Response, ready bool) {
	have := w.r.recent.number(o.name)
	if canary.On(canary.TxnAddsToStale) && w.req.Verb != kv.VerbAdd && have.known {
		have.n, _ = strconv.ParseInt(string(o.current.Value), 10, 64)
	}
	switch {
	case o.expired:
		have.n = 0
	case have.known:
	case w.r.recent.hidesNumber(o.name):
		return 0, nil, false
	case o.currentFound:
		n, err := strconv.ParseInt(string(o.current.Value), 10, 64)
		if err != nil {
			return 0, &kv.Response{
				Code: kv.CodeConflict, Found: true, Value: o.current.Value,
				Timestamp: o.current.Timestamp, Message: "the value is not a 64-bit integer",
			}, true
		}
		have.n = n
	}
	return have.n, nil, true
}

// retryExclusive reacquires the write's latches in exclusive mode.
func (w *write) retryExclusive() {
	w.r.latches.Release(&w.hold)
	keys, reads := w.hold.Keys, w.hold.Reads
	w.hold = latch.Hold{Keys: keys, Reads: reads, Exclusive: true, Ticket: w.hold.Ticket}
	w.spansChecked = false
	w.acquire()
}

// number returns the cached value of a counter.
func (m *recentWrites) number(k string) counterValue {
	if r := m.key(k); r != nil {
		return r.number
	}
	return counterValue{}
}

// hidesNumber reports whether a key's last write is still in flight, and is not an addition.
func (m *recentWrites) hidesNumber(k string) bool {
	r := m.key(k)
	return r != nil && r.inFlight > 0 && !r.number.known
}

// numberIsOnDisk reports whether an addition must, and can, read the counter from disk.
func (m *recentWrites) numberIsOnDisk(k string) bool {
	return !m.number(k).known && !m.hidesNumber(k)
}
