package ops

import (
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
)

// Extend adapts a timeout for short links to the distances of a cluster. The result allows for a
// new connection, or for several calls.
func Extend(c *client.Client, timeout time.Duration) time.Duration {
	return timeout + roundtrip.FirstCall*friend.Of(c).RoundTrip()
}

// Widen adapts a limit on concurrent calls in the same way.
func Widen(c *client.Client, limit int) int {
	return roundtrip.Widen(limit, friend.Of(c).RoundTrip())
}
