package api

import (
	"context"
	"iter"
	"net/http"
	"sync/atomic"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/apipb"
	"github.com/flotilla-kv/flotilla/server/kvservice"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

const (
	// maxWatches is what a leader accepts from one client, such as this node's embedded one.
	maxWatches = 1 << 16

	// What an idle watch takes, apart from its connection; see membudget.WatchCost.
	grpcWatchBytes  = 15 << 10
	http1WatchBytes = 13 << 10 // it runs in its connection's goroutine
	http2WatchBytes = 21 << 10
	segmentBytes    = 512 // for each range in its span
	boundCopies     = 3
)

// openWatch is a watch that has been admitted.
type openWatch struct {
	call      *call
	request   *apipb.WatchRequest // After advances with each batch
	ctx       context.Context
	authorize func() error
	close     func()
	buffered  watchMemory
	idle      *membudget.Watch
	segments  atomic.Int64
	window    watchWindow
	send      func(client.Batch) error
	progress  *client.Progress // nil unless it serves a Progress call
}

// watch sends changes until it fails. It never returns a response.
//
// The runtime halves a stack only if less than a quarter of it is in use. The functions in which an
// idle watch waits therefore leave all other work to functions that return.
func (c *call) watch(r *apipb.WatchRequest) (*apipb.WatchResponse, error) {
	w, err := c.admitWatch(r)
	if err != nil {
		return nil, err
	}
	defer w.close()
	return nil, w.run(c.sendBatch)
}

// run passes each batch to send, until that or the watch fails.
func (w *openWatch) run(send func(client.Batch) error) error {
	w.send = send
	for {
		err := w.buffered.attempt(w.ctx, w.follow)
		if cause, ok := context.Cause(w.ctx).(callError); ok {
			return cause
		} else if err != nil {
			return err
		}
	}
}

// admitWatch checks and counts a watch. The caller must close it.
func (c *call) admitWatch(r *apipb.WatchRequest) (*openWatch, error) {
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
		err = c.checkSnapshot("after", r.After)
	}
	if err != nil {
		return nil, err
	}
	cost := c.watchCost(len(span.Key) + len(span.End))
	cost.User = c.caller.Name()
	idle, err := c.conn.memory.AdmitWatch(cost)
	if err != nil {
		return nil, errorf(apipb.Code_OVERLOADED, "%v", err)
	}
	if !c.s.watches.Acquire(cost.User, maxWatches) {
		idle.Release()
		return nil, errorf(apipb.Code_OVERLOADED, "the node has reached its limit of %d watches: watch a wider span, or use another node", maxWatches)
	}
	c.uncount()
	c.claim.Set(0) // idle now covers the request
	c.client.AddWatches(1)
	ctx, stop := context.WithCancelCause(c.ctx)
	ignoreDrain := context.AfterFunc(c.s.streams, func() {
		stop(errorf(apipb.Code_UNAVAILABLE, "the node is stopping: resume the watch on another"))
	})
	ignorePermissions := c.caller.Watch(func() {
		if err := authorize(); err != nil {
			stop(err)
		}
	})
	return &openWatch{
		call: c, request: r, ctx: ctx, authorize: authorize, idle: idle,
		buffered: watchMemory{claim: c.claim, timeout: membudget.TransferTimeout},
		close: func() {
			ignorePermissions()
			ignoreDrain()
			stop(nil)
			c.client.AddWatches(-1)
			c.s.watches.Add(cost.User, -1)
			idle.Release()
		},
	}, nil
}

// watchCost takes the size of the span's bounds.
func (c *call) watchCost(bounds int) membudget.WatchCost {
	n := boundCopies * bounds
	switch {
	case c.ctx.Value(http.ServerContextKey) == nil:
		buffer := membudget.ReadBuffer(c.s.cfg.TLS != nil)
		return membudget.WatchCost{Bytes: n + grpcWatchBytes, ReadBuffer: buffer}
	case c.http2:
		return membudget.WatchCost{Bytes: n + http2WatchBytes}
	}
	return membudget.WatchCost{Bytes: n + http1WatchBytes}
}

// follow sends changes until the embedded client's watch fails.
func (w *openWatch) follow(ctx context.Context) error {
	for b, err := range w.batches(ctx) {
		if err == nil {
			err = w.deliver(b)
		}
		if err != nil {
			return err
		}
	}
	return errorf(apipb.Code_INTERNAL, "the watch ended without a reason")
}

func (w *openWatch) batches(ctx context.Context) iter.Seq2[client.Batch, error] {
	start, end := boundsOf(w.request.Span)
	if w.progress != nil {
		return w.call.s.client.Watch(ctx, start, end, w.configure, client.WithProgress(w.progress))
	}
	return w.call.s.client.Watch(ctx, start, end, w.configure)
}

// configure is a client.WatchOption.
func (w *openWatch) configure(inner *core.Watch) {
	inner.After = hlc.Timestamp(w.request.After)
	inner.User, inner.WithLocks = w.call.caller.Name(), w.call.locks.reveal(inner.Start, inner.End)
	inner.Window, inner.Reserve = w.window.size(), w.buffered.reserve
	inner.MaxBytes = w.call.s.cfg.Memory.Largest() / 4 * 3 // and one more response
	wake := inner.Changed
	inner.Changed = func() {
		w.segments.Store(int64(inner.Segments()))
		inner.Window = w.window.size()
		wake()
	}
}

func (w *openWatch) deliver(b client.Batch) error {
	if err := w.authorize(); err != nil { // a token expires without notice
		return err
	}
	w.idle.SetExtra(int(w.segments.Load()) * segmentBytes)
	arrived := w.call.s.env.Now()
	if err := w.send(b); err != nil {
		return err
	}
	w.window.adapt(b.Events, arrived, w.call.s.env.Now())
	w.request.After, w.call.ifDemoted = uint64(b.Version), apipb.Code_VERSION_TOO_OLD
	w.buffered.sent(len(b.Events))
	return nil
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
