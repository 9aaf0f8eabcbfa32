package client

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/client/plumbing"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Progress lets the reader of a watch confirm that it has every change up to a version, in about
// one round trip. Without a request, a watch whose keys do not change advances only every few
// seconds. Its methods are safe for concurrent use, and concurrent requests share their messages.
//
//	progress := c.NewProgress()
//	go func() {
//		for batch, err := range c.Watch(ctx, start, end, client.WithProgress(progress)) { ... }
//	}()
//	err := progress.Wait(ctx, version) // of a write, or from CurrentVersion
//
// A Progress serves one watch at a time. Requests outlast a watch that ends, so a cache that starts
// over after [ErrTooOld] passes the same Progress to its next watch.
type Progress struct {
	c *Client

	mu              sync.Mutex
	watch           *core.Watch   // nil unless a watch is running
	reached         Version       // of the last batch that its loop has finished with, or 0
	lowest, highest Version       // of all requests, for the next watch
	advanced        chan struct{} // closed when reached rises; nil while nobody waits
}

// NewProgress returns a Progress for this client's watches.
func (c *Client) NewProgress() *Progress { return &Progress{c: c} }

// WithProgress makes a watch serve the requests of p. The watch fails with [ErrInvalid] if another
// watch is using p.
func WithProgress(p *Progress) WatchOption { return func(w *core.Watch) { w.Progress = p } }

// Request makes the watch yield a batch whose Version is at least v as soon as it has all changes
// up to v, unless it has yielded one already. Request does not wait for that batch, so the watch's
// own loop may call it. It fails with [ErrInvalid] if v is in the future.
func (p *Progress) Request(ctx context.Context, v Version) (err error) {
	defer p.c.observe(&ctx, "Progress.Request", nil).end(&err)
	if err := p.c.awaitVersion(ctx, hlcOf(v)); err != nil {
		return readTimeError("request progress", nil, err)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if v != 0 {
		p.lowest, p.highest = min(cmp.Or(p.lowest, v), v), max(p.highest, v)
	}
	p.requestLocked(v)
	return nil
}

func (p *Progress) requestLocked(v Version) {
	if w := p.watch; w != nil && v > p.reached {
		p.c.step(func(k *core.Core, now time.Duration) { k.RequestProgress(now, w, hlcOf(v)) })
	}
}

// Wait is like [Progress.Request], and returns once the body of the watch's loop has finished with
// that batch. The body must therefore not call it. While no watch is running, Wait waits for the
// next one, until ctx ends. Even for version 0, it waits for the watch's first batch.
func (p *Progress) Wait(ctx context.Context, v Version) (err error) {
	defer p.c.observe(&ctx, "Progress.Wait", nil).end(&err)
	if err := p.Request(ctx, v); err != nil {
		return err
	}
	for {
		advanced := p.pending(v)
		if advanced == nil {
			return nil
		}
		select {
		case <-advanced:
		case <-ctx.Done():
			return p.failure(v, ctx.Err())
		case <-p.c.ctx.Done():
			return p.failure(v, ErrClosed)
		}
	}
}

// pending returns nil if the reader has reached v, and otherwise a channel that is closed when it
// advances.
func (p *Progress) pending(v Version) <-chan struct{} {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.reached >= max(v, 1) {
		return nil
	}
	if p.advanced == nil {
		p.advanced = make(chan struct{})
	}
	return p.advanced
}

// failure explains why Wait has not reached v.
func (p *Progress) failure(v Version, cause error) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	detail := "no watch is running: pass the Progress to one, with WithProgress"
	if p.watch != nil {
		detail = fmt.Sprintf("the watch has not reached version %d: its loop is busy, or a range of its span is locked or unavailable", v)
	}
	return &Error{
		Verb: "wait for progress", Kind: ErrUnavailable, Detail: causeText(cause) + "; " + detail,
		Cause: cause,
	}
}

// attach connects a started watch to its Progress. It returns nil if the watch has none.
func (c *Client) attach(w *core.Watch) (*Progress, error) {
	p, _ := w.Progress.(*Progress)
	if p == nil {
		return nil, nil
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.c != c:
		return nil, invalidOption("watch", nil, "the Progress is not from this client: create it with the client's NewProgress")
	case p.watch != nil:
		return nil, invalidOption("watch", nil, "another watch is using the Progress: create one for each watch")
	}
	p.watch = w
	p.requestLocked(p.highest)
	p.requestLocked(p.lowest) // second, so that it counts for the requests in between
	return p, nil
}

// advance records that the reader has finished with a batch. p may be nil.
func (p *Progress) advance(v Version) {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.reached = v; p.advanced != nil {
		close(p.advanced)
		p.advanced = nil
	}
}

// detach forgets a watch and its version, because the reader may now discard what it has read. p
// may be nil.
func (p *Progress) detach() {
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	p.watch, p.reached = nil, 0
}

// CurrentVersion returns a version that is at or above that of every write to [start, end) that was
// acknowledged before the call. A watch that has reached it is as current as a read would be; see
// [Progress]. An empty start or end leaves that side unbounded.
//
// It costs one request, and one round trip between the nodes, for any number of keys and ranges.
func (c *Client) CurrentVersion(ctx context.Context, start, end []byte) (_ Version, err error) {
	defer c.observe(&ctx, "CurrentVersion", start).end(&err)
	const verb = "current version"
	lo, hi, err := internalSpan(verb, start, end)
	if err != nil {
		return 0, err
	}
	at, r, cause := plumbing.SnapshotOf(ctx, liveEnv{c}, kv.Check{Key: lo, End: hi})
	return Version(at), failure(verb, start, &r, cause)
}
