package core

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/hlc"
)

// WallClock is implemented by Effects that can read the wall clock. No result depends on its
// accuracy.
type WallClock interface {
	// Wall returns Unix time in milliseconds.
	Wall() int64
}

// roundTimestamp returns the timestamp of a round, which is at least every stamp. It estimates the
// present, because a transaction that reads at an old stamp would conflict with every write since.
//
// The estimate stops at the wall clock. After a crash, the nodes' clocks are seconds ahead, and
// wait for their wall clocks (hlc.Hybrid.NextBound). Rounds at Present would keep them ahead, and
// each crash would add to the lead, until nodes rejected each other's frames.
func (c *Core) roundTimestamp(lead time.Duration) hlc.Timestamp {
	at := c.Present(c.now)
	if clock, ok := c.effects.(WallClock); ok {
		at = max(c.stamp, min(at, hlc.New(max(clock.Wall(), 0), 0)))
	}
	return at + hlc.New(lead.Milliseconds(), 0)
}
