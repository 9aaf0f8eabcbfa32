package api

import (
	"context"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/membudget"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/server/kvservice"
)

const (
	maxWatches = 8192 // on a node
	// watchWindow is what a watch buffers while its caller does not read. The leaders keep the
	// rest.
	watchWindow = 128 << 10
)

// watch sends changes until it fails. It never returns a response.
func (c *call) watch(r *apipb.WatchRequest) (*apipb.WatchResponse, error) {
	span, err := internalSpan(r.Span)
	if err != nil {
		return nil, err
	}
	authorize := func() error {
		return refusalError(kvservice.AuthorizeWatch(0, span.Key, span.End, c.caller.Permissions()))
	}
	if err = authorize(); err == nil {
		err = c.start(1)
	}
	if err == nil {
		err = c.checkVersion("after", r.After)
	}
	if err != nil {
		return nil, err
	}
	defer c.s.watches.Add(-1)
	if c.s.watches.Add(1) > maxWatches {
		return nil, errorf(apipb.Code_OVERLOADED, "the node has reached its limit of %d watches: watch a wider span, or use another node", maxWatches)
	}
	c.client.AddWatches(1)
	defer c.client.AddWatches(-1)
	ctx, stop := context.WithCancelCause(c.ctx)
	defer stop(nil)
	defer context.AfterFunc(c.s.streams, func() {
		stop(errorf(apipb.Code_UNAVAILABLE, "the node is stopping: resume the watch on another"))
	})()
	defer c.caller.Watch(func() {
		if err := authorize(); err != nil {
			stop(err)
		}
	})()
	m := &watchMemory{claim: c.claim, timeout: membudget.TransferTimeout}
	for {
		err := m.attempt(ctx, func(ctx context.Context) error {
			return c.follow(ctx, r, m, authorize)
		})
		if cause, ok := context.Cause(ctx).(callError); ok {
			return nil, cause
		} else if err != nil {
			return nil, err
		}
	}
}

// follow sends changes, and advances r.After, until the embedded client's watch fails.
func (c *call) follow(
	ctx context.Context, r *apipb.WatchRequest, m *watchMemory, authorize func() error,
) error {
	start, end := boundsOf(r.Span)
	small := func(w *core.Watch) {
		w.Window, w.Reserve = watchWindow, m.reserve
		w.MaxBytes = c.s.cfg.Memory.Largest() / 4 * 3 // and one more response
	}
	for b, err := range c.s.client.Watch(ctx, start, end, client.After(client.Version(r.After)),
		small) {
		if err == nil {
			err = authorize() // a token expires without notice
		}
		if err == nil {
			err = c.sendBatch(b)
		}
		if err != nil {
			return err
		}
		r.After = uint64(b.Version)
		m.sent(len(b.Events))
	}
	return errorf(apipb.Code_INTERNAL, "the watch ended without a reason")
}

// sendBatch sends a batch in messages that any gRPC client accepts, if it accepts the values.
func (c *call) sendBatch(b client.Batch) error {
	m, size := &apipb.WatchResponse{}, 0
	for _, e := range b.Events {
		n := rowOverhead + len(e.Key) + len(e.Value)
		if size > 0 && size+n > pageBytes {
			if err := c.send(m); err != nil {
				return err
			}
			m, size = &apipb.WatchResponse{}, 0
		}
		size += n
		m.Events = append(m.Events, &apipb.Event{
			Key: e.Key, Value: e.Value, Version: uint64(e.Version), ExpiresMs: millisOf(e.Expires),
			Deleted: e.Deleted,
		})
	}
	m.Version = uint64(b.Version)
	return c.send(m)
}
