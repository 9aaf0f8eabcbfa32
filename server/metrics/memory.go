package metrics

import "github.com/flotilla-kv/flotilla/server/membudget"

// ClientMemory emits the state of the budget for requests and responses.
func (e Emitter) ClientMemory(s membudget.Stats) {
	e.Gauge("client_memory_limit_bytes", "The memory budget for the requests and responses of all ports.", float64(s.Limit))
	e.Gauge("client_memory_reserved_bytes", "The part of the memory budget that is reserved.", float64(s.Reserved))
	e.Gauge("client_memory_waiting", "Calls and watches that wait for the memory budget.", float64(s.Waiting))
	e.Counter("client_memory_refusals", "Times that the memory budget refused a message.", s.Refused)
	e.Counter("client_memory_evictions", "Connections that were closed for their memory: stalled ones, or those with the most watches.", s.Evicted)
}

// WatchMemory emits the state of the memory for idle watches.
func (e Emitter) WatchMemory(s membudget.WatchStats) {
	e.Gauge("client_memory_watch_limit_bytes", "The memory that idle watches and streams may take.", float64(s.Limit))
	e.Gauge("client_memory_watch_bytes", "The estimated memory of open watches and streams.", float64(s.Reserved))
	e.Counter("client_memory_watch_refusals", "Watches and streams that were refused for lack of memory.", s.Refused)
}
