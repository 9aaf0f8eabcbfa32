package client

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

const (
	// clockMaxAge is how long the client reuses a node's report on the cluster time.
	clockMaxAge = time.Second
	// clockTimeout limits how long the request for that report delays a read. Each endpoint's share
	// of it is extended by two round trips.
	clockTimeout = time.Second
)

// clockReport is a cached reply to ShowClock.
type clockReport struct {
	reply *adminpb.ShowClockReply
	at    time.Duration
}

// clusterClock returns a recent report on the cluster time, and updates the estimate of the
// present. If no node provides one, it returns the last report or nil.
func (c *Client) clusterClock(ctx context.Context) *adminpb.ShowClockReply {
	var next clockReport
	if last := c.clock.Load(); last != nil {
		// While one caller renews a report that has just expired, the others keep using it.
		age := c.now() - last.at
		if age < clockMaxAge {
			return last.reply
		}
		claim := &clockReport{last.reply, c.now()}
		if age < 2*clockMaxAge && !c.clock.CompareAndSwap(last, claim) {
			return last.reply
		}
		next = *last
	}
	limited, cancel := context.WithTimeout(ctx, clockTimeout+2*adminShare*c.roundTrip())
	defer cancel()
	// The read itself reports an unreachable cluster.
	_ = c.Admin(limited, func(ctx context.Context, a adminpb.AdminClient) error {
		reply, err := a.(adminpb.ClockClient).ShowClock(ctx, &adminpb.ShowClockRequest{})
		if err == nil {
			next.reply = reply
			c.step(func(k *core.Core, now time.Duration) {
				k.Stamp(now, hlc.Timestamp(reply.GetNow()))
			})
		}
		return err
	})
	if next.at = c.now(); ctx.Err() == nil {
		c.clock.Store(&next)
	}
	return next.reply
}

// presentWithin renews now, a result of present, if it was extrapolated for longer than d. The
// cluster time may have been corrected while the client was idle.
func (c *Client) presentWithin(
	ctx context.Context, now hlc.Timestamp, d time.Duration,
) hlc.Timestamp {
	if now.Wall()-hlc.Timestamp(c.stamp.Load()).Wall() <= max(d, clockMaxAge).Milliseconds() {
		return now
	}
	c.clusterClock(ctx)
	return c.present()
}
