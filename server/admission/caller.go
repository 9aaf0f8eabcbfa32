package admission

import (
	"cmp"

	"github.com/flotilla-kv/flotilla/server/fairshare"
)

// maxTenantName bounds the part of a user's name that is sent with each forwarded request.
const maxTenantName = 256

// Caller identifies who is charged for a request.
type Caller struct {
	User     string // of the cluster; empty without authentication
	Keyspace string // empty outside the etcd API
	// KeyspaceUser is one of the keyspace's own users. Those take turns in its share, but have no
	// reserve or rate of their own: a keyspace could gain them by adding users.
	KeyspaceUser string
	Stream       uint64 // distinguishes the clients that have neither a user nor a keyspace
}

// Tenant returns whose fair share is used.
func (c Caller) Tenant() fairshare.Tenant {
	user := cmp.Or(c.User, c.KeyspaceUser)
	return fairshare.Tenant{
		Keyspace: c.Keyspace, User: user[:min(len(user), maxTenantName)], Stream: c.Stream,
	}
}

// Owner returns whom the caller counts for in package userlimit. A keyspace's name may equal a
// user's, which only makes them share the reserve.
func (c Caller) Owner() string { return cmp.Or(c.User, c.Keyspace) }

// RateKey returns whose rate limit applies. A user has one for all keyspaces.
func (c Caller) RateKey() Caller {
	if c.User != "" {
		return Caller{User: c.User}
	}
	return Caller{Keyspace: c.Keyspace, Stream: c.Stream}
}
