package client

import (
	"context"
	"iter"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Event is a write to or deletion of one key. The expiry of a key is a deletion. The slices belong
// to the caller.
type Event struct {
	Key     []byte
	Value   []byte // nil if the key was deleted
	Version Version
	Deleted bool
	Expires time.Time // when the written value expires; zero if it does not
}

// Batch is one result of [Client.Watch]: all changes of one or more versions, in order. If Events
// is empty, nothing has changed up to Version.
type Batch struct {
	Position Position // resume with After(Position)
	Version  Version  // all changes up to it have been delivered; see [AtVersion]
	Events   []Event
}

// WatchOption is an option for [Client.Watch].
type WatchOption func(*core.Watch)

// Unordered yields changes as soon as they arrive, without waiting for other ranges. Changes are
// then ordered only per key, and those of one version may be split across batches. Resuming from a
// batch's Position misses nothing, but may repeat some changes.
func Unordered() WatchOption { return func(w *core.Watch) { w.Unordered = true } }

// Watch yields every change to the keys in [start, end) exactly once, in version order. An empty
// start or end leaves that side unbounded. To watch a single key k, use append(k, 0) as the end.
//
//	for batch, err := range c.Watch(ctx, start, end, client.After(position)) {
//		if err != nil {
//			return err
//		}
//		for _, e := range batch.Events { ... }
//		position = batch.Position
//	}
//
// The first batch is empty, and confirms that every change after its Version will be delivered. To
// mirror a span, scan it with [ReportPosition], and watch after that position. While nothing
// changes, an empty batch with a newer Position arrives every few seconds, or on request; see
// [Progress].
//
// A watch survives splits, merges, moves and leader changes. It continues until the caller breaks
// out of the loop, or ends with an error, for example when ctx ends. [ErrTooOld] means that the
// changes have been garbage collected, which can also happen to a slow reader: read the keys again,
// and watch from that scan's position.
func (c *Client) Watch(
	ctx context.Context, start, end []byte, opts ...WatchOption,
) iter.Seq2[Batch, error] {
	return func(yield func(Batch, error) bool) {
		ctx := ctx // each loop is a new call
		if o, loop := c.observe(&ctx, "Watch", start), yield; o != nil {
			defer o.end(nil)
			yield = func(v Batch, err error) bool {
				defer o.yielded(time.Now(), err)
				return loop(v, err)
			}
		}
		w, changed, err := c.startWatch(ctx, start, end, opts)
		if err != nil {
			yield(Batch{}, err)
			return
		}
		defer c.step(func(k *core.Core, now time.Duration) { k.StopWatch(now, w) })
		progress, err := c.attach(w)
		if err != nil {
			yield(Batch{}, err)
			return
		}
		defer progress.detach()
		for {
			got, r, cause := c.nextRows(ctx, w, changed)
			if r != nil {
				yield(Batch{}, failure("watch", start, r, cause))
				return
			}
			if !yield(batchOf(c.txns.cluster, got), nil) {
				return
			}
			progress.advance(Version(got.Version))
		}
	}
}

// startWatch is separate from Watch to keep its variables off the stack of an idle watch.
func (c *Client) startWatch(
	ctx context.Context, start, end []byte, opts []WatchOption,
) (*core.Watch, <-chan struct{}, error) {
	lo, hi, err := internalSpan("watch", start, end)
	if err != nil {
		return nil, nil, err
	}
	changed := make(chan struct{}, oneWake)
	w := &core.Watch{Start: lo, End: hi, Changed: func() {
		select {
		case changed <- struct{}{}:
		default:
		}
	}}
	w.Trace = c.traceOf(ctx)
	for _, o := range opts {
		o(w)
	}
	if w.Validate != nil {
		if err := w.Validate(c.txns.cluster); err != nil {
			return nil, nil, err
		}
	}
	if _, _, err := c.readTimestamp(ctx, readTime{version: Version(w.After)}); err != nil {
		return nil, nil, readTimeError("watch", start, err)
	}
	cause := c.start(ctx, func(k *core.Core, now time.Duration) { k.StartWatch(now, w) })
	if cause != nil {
		r := nothingSent()
		return nil, nil, failure("watch", start, &r, cause)
	}
	return w, changed, nil
}

// nextRows waits for the next batch. r is non-nil if the watch has ended.
func (c *Client) nextRows(
	ctx context.Context, w *core.Watch, changed <-chan struct{},
) (b core.Batch, r *kv.Response, cause error) {
	interrupted := c.interruption()
	for {
		var ok bool
		if ok, r, cause = c.takeRows(ctx, w, &b); ok || r != nil {
			return b, r, cause
		}
		select {
		case <-ctx.Done():
		case <-c.ctx.Done():
		case <-changed:
		case <-interrupted.Done():
			return b, &kv.Response{Code: kv.CodeUnavailable}, context.Cause(interrupted)
		}
	}
}

// takeRows is the part of nextRows that does not wait, and is separate like startWatch.
func (c *Client) takeRows(
	ctx context.Context, w *core.Watch, into *core.Batch,
) (ok bool, r *kv.Response, cause error) {
	switch {
	case ctx.Err() != nil:
		return false, &kv.Response{Code: kv.CodeUnavailable}, ctx.Err()
	case c.ctx.Err() != nil:
		return false, &kv.Response{Code: kv.CodeUnavailable}, ErrClosed
	}
	c.step(func(k *core.Core, now time.Duration) { *into, ok, r = k.TakeWatch(now, w) })
	return ok, r, nil
}

func batchOf(cluster uint64, got core.Batch) Batch {
	b := Batch{
		Position: positionOf(cluster, got.Version), Version: Version(got.Version),
		Events: make([]Event, 0, len(got.Changes)),
	}
	for i := range got.Changes {
		ch := &got.Changes[i]
		key, _ := kv.StripUserKey(ch.Key)
		e := Event{Key: key[:len(key):len(key)], Version: Version(ch.Version), Deleted: ch.Deleted}
		if !e.Deleted {
			e.Expires = kv.ExpiryTime(ch.Expiry)
			e.Value = ch.Value[:len(ch.Value):len(ch.Value)]
			if e.Value == nil {
				e.Value = []byte{} // non-nil, to distinguish an empty value from a missing one
			}
		}
		b.Events = append(b.Events, e)
	}
	return b
}
