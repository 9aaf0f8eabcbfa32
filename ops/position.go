package ops

import (
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
)

// PositionAfter returns the position inside a batch of one of c's watches, at which the changes up
// to version v have been delivered.
func PositionAfter(c *client.Client, v client.Version) client.Position {
	return friend.Of(c).PositionAfter(v)
}
