package activity

import (
	"cmp"
	"slices"
	"strings"
	"time"

	"github.com/flotilla-kv/flotilla/proto/activitypb"
)

// maxClosedUsers limits the users in a closedTraffic. Further ones count as anonymous.
const maxClosedUsers = 1 << 10

// closedTraffic holds what closed connections counted during one tick, by user. Without it, a user
// who connects for each request would seem idle.
type closedTraffic struct {
	since  time.Duration
	byUser map[identity]traffic
}

// add counts the difference between two readings of a connection.
func (c *closedTraffic) add(who identity, from, to traffic) {
	if from == to {
		return
	}
	if c.byUser == nil {
		c.byUser = map[identity]traffic{}
	}
	if _, known := c.byUser[who]; !known && len(c.byUser) >= maxClosedUsers {
		who = identity{}
	}
	sum := c.byUser[who]
	sum.requests += to.requests - from.requests
	sum.errors += to.errors - from.errors
	sum.bytesIn += to.bytesIn - from.bytesIn
	sum.bytesOut += to.bytesOut - from.bytesOut
	c.byUser[who] = sum
}

func (c *closedTraffic) appendRates(
	users []*activitypb.UserTraffic, seconds float64,
) []*activitypb.UserTraffic {
	for who, t := range c.byUser {
		users = append(users, &activitypb.UserTraffic{
			User: who.user, Keyspace: who.keyspace,
			RequestsPerSecond: float64(t.requests) / seconds,
			ErrorsPerSecond:   float64(t.errors) / seconds,
			BytesInPerSecond:  float64(t.bytesIn) / seconds,
			BytesOutPerSecond: float64(t.bytesOut) / seconds,
		})
	}
	return users
}

// group returns the identity under which traffic is added up: the user, or else the keyspace.
func (i identity) group() identity {
	if i.user == "" {
		return i
	}
	return identity{user: strings.ToValidUTF8(i.user, "?")}
}

// Users returns the traffic of each user who is connected or has just been, the busiest first.
func (r *Recorder) Users() []*activitypb.UserTraffic {
	_, users := r.clients.list(r.Now())
	return MergeUsers(users)
}

func trafficOf(c *activitypb.Client) *activitypb.UserTraffic {
	who := identity{c.User, c.Keyspace}.group()
	return &activitypb.UserTraffic{
		User: who.user, Keyspace: who.keyspace, Connections: 1,
		InFlight: c.InFlight, Watches: c.Watches, RequestsPerSecond: c.RequestsPerSecond,
		BytesInPerSecond: c.BytesInPerSecond, BytesOutPerSecond: c.BytesOutPerSecond,
	}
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
		sum.ErrorsPerSecond += e.ErrorsPerSecond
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
