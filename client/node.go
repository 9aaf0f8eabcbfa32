package client

import (
	"context"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// What nodes do as clients of their own cluster. Others have no right to it.

// Do sends a request of the protocol as it is, and finds its way. The error is why nobody knows
// what became of it, or that it came to nothing: ctx has ended, or the client is closed.
func (c *Client) Do(ctx context.Context, request *kv.Request) (*kv.Response, error) {
	r, cause := c.do(ctx, request)
	return &r, cause
}

// WatchRows is Watch for the rows of [start, end), internal keys. It calls changed until ctx ends,
// or until that returns an error.
func (c *Client) WatchRows(
	ctx context.Context, start, end []byte, changed func(core.Batch) error,
) error {
	return c.WatchRowsWithPrevious(ctx, start, end, nil, changed)
}

// WatchRowsWithPrevious is WatchRows with core.Change.Previous for the keys that have a prefix.
func (c *Client) WatchRowsWithPrevious(
	ctx context.Context, start, end, prefix []byte, changed func(core.Batch) error,
) error {
	woken := make(chan struct{}, oneWake)
	w := &core.Watch{Start: start, End: end, PreviousPrefix: prefix, Prompt: true}
	w.Changed = func() {
		select {
		case woken <- struct{}{}:
		default:
		}
	}
	err := c.start(ctx, func(k *core.Core, now time.Duration) { k.StartWatch(now, w) })
	if err != nil {
		return err
	}
	defer c.step(func(k *core.Core, now time.Duration) { k.StopWatch(now, w) })
	for {
		got, r, cause := c.nextRows(ctx, w, woken)
		if r != nil {
			return failure("watch", nil, r, cause)
		}
		if err := changed(got); err != nil {
			return err
		}
	}
}
