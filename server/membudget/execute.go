package membudget

import (
	"context"
	"time"
)

// Uploads may fill the budget, but a request is copied many times once it runs. A call with a large
// request therefore also needs a turn, which is a second claim of the same size in stage execute.

// BeginExecution waits for the turn of a call that has received its request.
func (c *Claim) BeginExecution(ctx context.Context) error {
	return c.takeTurn(ctx, execute, timeToWait(ctx))
}

// BeginEncoding waits for a turn at converting a large response to JSON, which also copies it. The
// holders of those turns wait only for CPU time. It fails only when ctx ends, because the call may
// have had its effect.
func (c *Claim) BeginEncoding(ctx context.Context) error { return c.takeTurn(ctx, encode, 0) }

func (c *Claim) takeTurn(ctx context.Context, s Stage, timeout time.Duration) error {
	n := min(c.Held(), c.conn.budget.Largest())
	if n <= Small {
		return nil
	}
	turn := c.sibling(s)
	c.turn.Swap(turn).Release()
	err := turn.request(ctx, demand{claim: turn, bytes: n}, timeout)
	// The message may have arrived long ago, so check the heap again.
	if err == nil && s == execute && !c.awaitedRoom.Swap(true) {
		awaitRoom(ctx, n)
	} else if err == nil {
		makeRoom(n)
	}
	return err
}

// EndExecution ends a call's turn, if any. It must do so before it waits for its client.
func (c *Claim) EndExecution() { c.turn.Swap(nil).Release() }
