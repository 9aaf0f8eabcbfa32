package metrics

import "github.com/flotilla-kv/flotilla/internal/membudget"

// ClientMemory emits the state of the budget for requests and responses.
func (e Emitter) ClientMemory(s membudget.Stats) {
	e.Gauge("client_memory_limit_bytes", "The memory budget for the requests and responses of all ports.", float64(s.Limit))
	e.Gauge("client_memory_reserved_bytes", "The part of the memory budget that is reserved.", float64(s.Reserved))
	e.Gauge("client_memory_waiting", "Calls and watches that wait for the memory budget.", float64(s.Waiting))
	e.Counter("client_memory_refusals", "Times that the memory budget refused a message.", s.Refused)
	e.Counter("client_memory_evictions", "Stalled connections that were closed because others needed their memory.", s.Evicted)
}
