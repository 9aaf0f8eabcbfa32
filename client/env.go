package client

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// liveEnv implements plumbing.Env with a client's connections and the system clock.
type liveEnv struct{ c *Client }

func (e liveEnv) Do(ctx context.Context, request *kv.Request) (kv.Response, error) {
	return e.c.do(ctx, request, nil)
}

func (e liveEnv) DoAll(ctx context.Context, requests []kv.Request) ([]kv.Response, error) {
	calls, responses := make([]*core.Call, len(requests)), make([]kv.Response, len(requests))
	left := len(requests) // guarded by the client's mutex, which is held when Done runs
	done := make(chan struct{}, oneResponse)
	trace := e.c.traceOf(ctx)
	for i := range requests {
		calls[i] = e.c.calls.Get().(*core.Call)
		calls[i].Request, calls[i].Trace = requests[i], trace
		calls[i].Done = func(r *kv.Response) {
			responses[i] = *r
			if left--; left == 0 {
				done <- struct{}{}
			}
		}
	}
	defer func() {
		for _, call := range calls {
			*call = core.Call{}
			e.c.calls.Put(call)
		}
	}()
	err := e.c.start(ctx, func(k *core.Core, now time.Duration) {
		for _, call := range calls {
			k.Start(now, call)
		}
	})
	if err != nil {
		for i := range responses {
			responses[i] = nothingSent()
		}
		return responses, err
	}
	return responses, e.await(ctx, done, func(k *core.Core, now time.Duration) {
		for _, call := range calls {
			k.Cancel(now, call)
		}
	})
}

// DoEach is like plumbing.Env.DoAll, but passes each response to handle as it arrives, in the
// caller's goroutine. Deadlines are in the time of Env.Now. It sets each finished call to nil, so
// that a slow one does not keep the others in memory.
func (r internalClient) DoEach(
	ctx context.Context, calls []*core.Call, handle func(int, *kv.Response, error),
) {
	type reply struct {
		index int
		*kv.Response
	}
	replies, done := make(chan reply, len(calls)), make(chan struct{}, oneResponse)
	for i, call := range calls {
		call.Done = func(resp *kv.Response) {
			replies <- reply{i, new(*resp)}
			select {
			case done <- struct{}{}:
			default:
			}
		}
	}
	interrupted := r.c.interruption() // once, because one may come between two waits
	cause := r.c.start(ctx, func(k *core.Core, now time.Duration) {
		for _, call := range calls {
			k.Start(now, call)
		}
	})
	if cause != nil {
		for i := range calls {
			handle(i, new(nothingSent()), cause)
		}
		return
	}
	cancel := func(k *core.Core, now time.Duration) {
		for _, call := range calls {
			if call != nil {
				k.Cancel(now, call)
			}
		}
	}
	for left := len(calls); left > 0; {
		cause = liveEnv(r).awaitUntil(ctx, interrupted, done, cancel)
		for ; len(replies) > 0; left-- {
			got, why := <-replies, cause
			switch deadline := calls[got.index].Deadline; {
			case got.Code != kv.CodeUnavailable && got.Code != kv.CodeUnknownOutcome:
				why = nil
			case why == nil && deadline != 0 && r.c.now() >= deadline:
				why = context.DeadlineExceeded
			}
			calls[got.index] = nil
			handle(got.index, got.Response, why)
		}
	}
}

func (e liveEnv) Post(r kv.Request) {
	e.c.step(func(k *core.Core, now time.Duration) {
		if !e.c.mu.closed {
			k.Start(now, &core.Call{
				Request: r, Deadline: now + time.Second, Done: func(*kv.Response) {},
			})
		}
	})
}

func (e liveEnv) Commit(ctx context.Context, t *core.Commit) (kv.Response, error) {
	var r kv.Response
	done := make(chan struct{}, oneResponse)
	t.Done = func(from *kv.Response) {
		r = *from
		done <- struct{}{}
	}
	t.Trace = e.c.traceOf(ctx)
	err := e.c.start(ctx, func(k *core.Core, now time.Duration) { k.Commit(now, t) })
	if err != nil {
		return nothingSent(), err
	}
	cause := e.await(ctx, done, func(k *core.Core, now time.Duration) { k.CancelCommit(now, t) })
	e.c.observationOf(ctx).noteCommit(t, &r)
	if r.Code != kv.CodeUnavailable && r.Code != kv.CodeUnknownOutcome {
		cause = nil
	}
	return r, cause
}

// await waits for done. If ctx ends first, or the client is closed or interrupted, it runs cancel,
// which must cause done to be signalled, and returns the reason.
func (e liveEnv) await(
	ctx context.Context, done <-chan struct{}, cancel func(*core.Core, time.Duration),
) (cause error) {
	return e.awaitUntil(ctx, e.c.interruption(), done, cancel)
}

func (e liveEnv) awaitUntil(
	ctx, interrupted context.Context, done <-chan struct{}, cancel func(*core.Core, time.Duration),
) (cause error) {
	select {
	case <-done:
		return nil
	case <-interrupted.Done():
		cause = context.Cause(interrupted)
	case <-ctx.Done():
		cause = ctx.Err()
	case <-e.c.ctx.Done():
		cause = ErrClosed
	}
	e.c.step(cancel)
	<-done
	return cause
}

func (e liveEnv) WithCore(f func(*core.Core, time.Duration)) { e.c.step(f) }

func (e liveEnv) GCWindow() time.Duration {
	return time.Duration(e.c.window.Load()) * time.Millisecond
}

func (e liveEnv) Now() time.Duration { return e.c.now() }

func (e liveEnv) Sleep(ctx context.Context, d time.Duration) error {
	if o := e.c.observationOf(ctx); o != nil {
		defer o.noteBackoff(e.Now())
	}
	timer := time.NewTimer(d)
	defer timer.Stop()
	select {
	case <-timer.C:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-e.c.ctx.Done():
		return ErrClosed
	}
}

func (liveEnv) WithTimeout(
	ctx context.Context, d time.Duration,
) (context.Context, context.CancelFunc) {
	return context.WithTimeout(ctx, d)
}

func (liveEnv) Random() uint64 { return rand.Uint64() }
