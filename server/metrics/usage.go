package metrics

import (
	"slices"
	"strconv"

	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/proto/activitypb"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// MaxUsers bounds the values of the user label in each metric of a node.
const MaxUsers = 100

// prefixes emits the figures of flotilla usage.
func (e Emitter) prefixes(all []*adminpb.PrefixUsage) {
	for _, u := range all {
		if !e.showsPrefix(u.GetPrefix()) {
			continue
		}
		quoted := strconv.Quote(string(u.GetPrefix())) // a label must be valid UTF-8
		prefix := Label{"prefix", quoted[1 : len(quoted)-1]}
		e.Gauge("prefix_size_bytes", "Size of a prefix with a quota or a placement rule: the keys and values of one replica, with their history.", float64(u.GetSizeBytes()), prefix)
		e.Gauge("prefix_live_bytes", "Estimated size of the prefix's current keys and values.", float64(u.GetLiveBytes()), prefix)
		if quota := u.GetQuotaBytes(); quota > 0 {
			e.Gauge("prefix_quota_bytes", "Size at which the prefix refuses new data.", float64(quota), prefix)
		}
		e.Gauge("prefix_reads_per_second", "Recent reads of the prefix.", float64(u.GetReadsPerSecond()), prefix)
		e.Gauge("prefix_writes_per_second", "Recent writes to the prefix.", float64(u.GetWritesPerSecond()), prefix)
		e.Gauge("prefix_cpu_cores", "Cores that the leaders of the prefix's ranges use for it.", float64(u.GetCpuMicrosPerSecond())/1e6, prefix)
	}
}

// Users emits the figures of flotilla clients --by user, for the users that are listed first.
func (e Emitter) Users(all []*activitypb.UserTraffic) {
	all = slices.DeleteFunc(slices.Clone(all), func(u *activitypb.UserTraffic) bool {
		return !e.perms.AllMetrics() && !activity.MaySeeUser(e.perms, u.GetUser())
	})
	for _, u := range all[:min(len(all), MaxUsers)] {
		user := Label{"user", u.GetUser()}
		keyspace := Label{"keyspace", u.GetKeyspace()}
		e.Gauge("user_connections", "Connections of one of this node's 100 busiest users. Clients without a user are grouped by their etcd keyspace.", float64(u.GetConnections()), user, keyspace)
		e.Gauge("user_requests_per_second", "Recent requests of the user.", u.GetRequestsPerSecond(), user, keyspace)
		e.Gauge("user_received_bytes_per_second", "Bytes that the node has recently received from the user.", u.GetBytesInPerSecond(), user, keyspace)
		e.Gauge("user_sent_bytes_per_second", "Bytes that the node has recently sent to the user.", u.GetBytesOutPerSecond(), user, keyspace)
		e.Gauge("user_requests_in_flight", "Requests of the user that are in progress.", float64(u.GetInFlight()), user, keyspace)
		e.Gauge("user_watches", "Open watches of the user.", float64(u.GetWatches()), user, keyspace)
	}
}
