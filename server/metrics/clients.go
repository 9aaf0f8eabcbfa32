package metrics

import (
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/api"
	"github.com/flotilla-kv/flotilla/server/kvservice"
)

// Requests emits the client stream and request metrics.
func (e Emitter) Requests(s *kvservice.Service) {
	e.Gauge("client_streams", "Open client streams.", float64(s.Streams()))
	for _, v := range s.Requests() {
		verb := Label{"verb", v.Verb.String()}
		for code, count := range v.Codes {
			e.Counter("requests", "Client requests answered, by operation and result.", count,
				verb, Label{"code", code.String()})
		}
		e.Histogram("request_seconds", "Time from reading a client request to sending its response.",
			v.Times, verb)
	}
}

// Ranges emits the session, transaction and follower read metrics.
func (e Emitter) Ranges(t ranges.Counters) {
	e.Gauge("sessions", "Sessions whose expiry this node tracks, as the leader of their range.", float64(t.Sessions))
	e.Counter("sessions_expired", "Sessions that this node expired because no keep-alive arrived within their TTL.", t.Expired)
	e.Counter("keys_expired", "Keys that this node deleted after their TTL, as the leader of their range.", t.ExpiredKeys)
	e.Counter("transactions_settled", "Attempts by this node to resolve a transaction that its client abandoned.", t.Resolved)
	e.Counter("copy_reads", "Follower reads served by this node, at a past timestamp or with bounded staleness.", t.FollowerReads)
	e.Counter("scan_deleted_keys", "Deleted keys that scans on this node stepped over. A run of them counts once, because later scans skip it.", t.DeletedKeys)
}

// Watches emits the watch metrics.
func (e Emitter) Watches(s ranges.WatchStats, streams int) {
	e.Gauge("watch_streams", "Open client watch streams.", float64(streams))
	e.Gauge("watches", "Watches on this node: one for each range that a client watches here.",
		float64(s.Watches))
	e.Gauge("watch_behind_seconds", "Age of the oldest change that a watcher has not received yet. The watch fails when this reaches --gc-window.", s.Behind.Seconds())
	e.Gauge("watched_ranges", "Ranges led by this node that buffer recent changes in memory for watches.", float64(s.Tails))
	e.Gauge("watched_ranges_bytes", "Memory used by the change buffers of watched ranges.", float64(s.Bytes))
	e.Counter("watch_catch_ups", "Times that a watch read changes from the storage engine because they had left the change buffer.", s.CatchUps)
}

// API emits the metrics of the public API.
func (e Emitter) API(all []api.Calls, watches int) {
	e.Gauge("api_watches", "Open watches of the public API.", float64(watches))
	for _, c := range all {
		method := Label{"method", c.Method}
		for code, count := range c.Codes {
			e.Counter("api_calls", "Calls of the public API answered, by method and error code.", count,
				method, Label{"code", code})
		}
		e.Histogram("api_call_seconds", "Time from receiving a call of the public API to its response. A watch counts as 0.",
			c.Times, method)
	}
}
