package client

import (
	"context"
	"iter"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Event is a change of a key. Its slices belong to the caller.
type Event struct {
	Key     []byte
	Value   []byte // nil if the key was deleted
	Version Version
	Deleted bool
}

// Batch is what a watch yields: the changes of one or several versions, complete and in order.
// Events may be empty: then nothing has changed up to Version.
type Batch struct {
	Version Version // resume with After(Version)
	Events  []Event
}

// WatchOption is an option of Watch.
type WatchOption func(*core.Watch)

// After makes a watch begin with the first change after a version: that of a Batch, to resume, or
// that of anything that was read or written. Without it a watch begins with the present.
func After(v Version) WatchOption { return func(w *core.Watch) { w.After = hlc.Timestamp(v) } }

// Unordered yields changes as soon as they arrive, without waiting for other ranges: in order for
// each key, but not between keys. The changes of one version may come in several batches. Who
// resumes with the Version of a batch misses nothing, but may get some changes again.
func Unordered() WatchOption { return func(w *core.Watch) { w.Unordered = true } }

// Watch yields every change of the keys of [start, end), in the order of the versions, each once.
// An empty start means the first key, an empty end means after the last key. To watch a single key
// k, let the span end at append(k, 0).
//
//	for batch, err := range c.Watch(ctx, start, end, client.After(version)) {
//		if err != nil {
//			return err
//		}
//		for _, e := range batch.Events { ... }
//		version = batch.Version
//	}
//
// The first batch has no events. It says that the watch has begun: every change above its Version
// will come. So a Scan with AtVersion of it, and the events after it, are everything, once. While
// nothing changes, a batch without events comes every few seconds, with a newer Version to resume
// with.
//
// The loop goes on while ranges split, merge, move and lose their leaders. It ends when ctx ends,
// when the caller leaves it, or with an error, which comes last: ErrTooOld if the changes after
// the version are no longer all kept, which also happens to a reader that is too slow. Then read
// the keys again, and watch after the version of that.
func (c *Client) Watch(
	ctx context.Context, start, end []byte, opts ...WatchOption,
) iter.Seq2[Batch, error] {
	return func(yield func(Batch, error) bool) {
		lo, hi, err := internalSpan("watch", start, end)
		if err != nil {
			yield(Batch{}, err)
			return
		}
		changed := make(chan struct{}, oneWake)
		w := &core.Watch{Start: lo, End: hi, Changed: func() {
			select {
			case changed <- struct{}{}:
			default:
			}
		}}
		for _, o := range opts {
			o(w)
		}
		now := c.present()
		ahead := time.Duration(w.After.Wall()-now.Wall()) * time.Millisecond
		if now != 0 && ahead > maxLead {
			yield(Batch{}, momentError("watch", start, inFuture(ahead)))
			return
		}
		cause := c.start(ctx, func(k *core.Core, now time.Duration) { k.StartWatch(now, w) })
		if cause != nil {
			r := nothingSent()
			yield(Batch{}, failure("watch", start, &r, cause))
			return
		}
		defer c.step(func(k *core.Core, now time.Duration) { k.StopWatch(now, w) })
		for {
			b, r, cause := c.nextBatch(ctx, w, changed)
			if r != nil {
				yield(Batch{}, failure("watch", start, r, cause))
				return
			}
			if !yield(b, nil) {
				return
			}
		}
	}
}

// nextBatch waits for the next batch. r is not nil if the watch has ended.
func (c *Client) nextBatch(
	ctx context.Context, w *core.Watch, changed <-chan struct{},
) (b Batch, r *kv.Response, cause error) {
	got, r, cause := c.nextRows(ctx, w, changed)
	if r != nil {
		return b, r, cause
	}
	return batchOf(got), nil, nil
}

func (c *Client) nextRows(
	ctx context.Context, w *core.Watch, changed <-chan struct{},
) (b core.Batch, r *kv.Response, cause error) {
	interrupted := c.interruption()
	for {
		select {
		case <-ctx.Done():
			return b, &kv.Response{Code: kv.CodeUnavailable}, ctx.Err()
		case <-c.ctx.Done():
			return b, &kv.Response{Code: kv.CodeUnavailable}, ErrClosed
		default:
		}
		var got core.Batch
		var ok bool
		c.step(func(k *core.Core, now time.Duration) { got, ok, r = k.TakeWatch(now, w) })
		switch {
		case r != nil:
			return b, r, nil
		case ok:
			return got, nil, nil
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

func batchOf(got core.Batch) Batch {
	b := Batch{Version: Version(got.Version), Events: make([]Event, 0, len(got.Changes))}
	for i := range got.Changes {
		ch := &got.Changes[i]
		key, _ := kv.StripUserKey(ch.Key)
		e := Event{Key: key[:len(key):len(key)], Version: Version(ch.Version), Deleted: ch.Deleted}
		if !e.Deleted {
			e.Value = ch.Value[:len(ch.Value):len(ch.Value)]
			if e.Value == nil {
				e.Value = []byte{} // empty, not absent
			}
		}
		b.Events = append(b.Events, e)
	}
	return b
}
