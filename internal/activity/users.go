package activity

import (
	"cmp"
	"slices"
	"strings"

	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// Users returns the traffic of each connected user, the busiest first.
func (r *Recorder) Users() []*activitypb.UserTraffic { return ByUser(r.clients.list(r.Now())) }

// ByUser adds up the connections of each user, and returns the busiest first. Connections without
// a user are grouped by their keyspace.
func ByUser(connections []*activitypb.Client) []*activitypb.UserTraffic {
	all := make([]*activitypb.UserTraffic, len(connections))
	for i, c := range connections {
		all[i] = &activitypb.UserTraffic{
			User: strings.ToValidUTF8(c.User, "?"), Connections: 1,
			InFlight: c.InFlight, Watches: c.Watches, RequestsPerSecond: c.RequestsPerSecond,
			BytesInPerSecond: c.BytesInPerSecond, BytesOutPerSecond: c.BytesOutPerSecond,
		}
		if c.User == "" {
			all[i].Keyspace = c.Keyspace
		}
	}
	return MergeUsers(all)
}

// MergeUsers adds up the entries of each user, and returns the busiest first. It modifies them.
func MergeUsers(entries []*activitypb.UserTraffic) (merged []*activitypb.UserTraffic) {
	index := map[identity]*activitypb.UserTraffic{}
	for _, e := range entries {
		sum := index[identity{e.User, e.Keyspace}]
		if sum == nil {
			index[identity{e.User, e.Keyspace}], merged = e, append(merged, e)
			continue
		}
		sum.Connections += e.Connections
		sum.InFlight += e.InFlight
		sum.Watches += e.Watches
		sum.RequestsPerSecond += e.RequestsPerSecond
		sum.BytesInPerSecond += e.BytesInPerSecond
		sum.BytesOutPerSecond += e.BytesOutPerSecond
	}
	slices.SortFunc(merged, func(a, b *activitypb.UserTraffic) int {
		return cmp.Or(cmp.Compare(weight(b), weight(a)),
			cmp.Compare(a.User, b.User), cmp.Compare(a.Keyspace, b.Keyspace))
	})
	return merged
}

// weight orders users, so that one with few but large requests, or only watches, is not cut off.
func weight(u *activitypb.UserTraffic) float64 {
	const bytesPerRequest = 4 << 10
	return u.RequestsPerSecond + (u.BytesInPerSecond+u.BytesOutPerSecond)/bytesPerRequest +
		float64(u.Watches+u.InFlight)
}
