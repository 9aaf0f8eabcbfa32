package client

import (
	"bytes"
	"context"
	"errors"
	"time"

	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Each public call begins with one line, which names it:
//
//	defer c.observe(&ctx, "Get", key).end(&err)
//
// That puts an observation into the call's context. The few functions through which all requests
// pass take the core.Trace from there. A public call that finds an observation in its context is
// part of another one, like the Txn of a SetTTL, and is not reported.
//
// Without an observer the observation is nil, and nothing is allocated or looked up.

// observation is one call that is being reported. Its methods do nothing if it is nil.
type observation struct {
	c      *Client
	ctx    context.Context // the call's context, which holds this observation
	span   context.Context // from Observer.Start
	report Report
	err    error // the result, unless end gets one

	// guarded by c.mu
	trace     core.Trace
	runs      int // of a transaction's function
	contended []byte
}

// observationKey is the context key of an *observation. It is nil in an observer's contexts.
type observationKey struct{}

// observe starts to report a call, and replaces its context.
func (c *Client) observe(ctx *context.Context, name string, key []byte) *observation {
	return c.observeCall(ctx, name, key, 0)
}

// observeBatch is observe for a call with several keys or operations.
func (c *Client) observeBatch(ctx *context.Context, name string, size int) *observation {
	return c.observeCall(ctx, name, nil, size)
}

func (c *Client) observeCall(ctx *context.Context, name string, key []byte, size int) *observation {
	if c.options.observer == nil || (*ctx).Value(observationKey{}) != nil {
		return nil
	}
	o := c.newObservation(*ctx, unobserved(*ctx), Call{name, bytes.Clone(key), size})
	*ctx = o.ctx
	return o
}

// unobserved returns a context whose calls are not reported.
func unobserved(ctx context.Context) context.Context {
	return context.WithValue(ctx, observationKey{}, (*observation)(nil))
}

// newObservation starts a call that runs with ctx. The observer gets parent.
func (c *Client) newObservation(ctx, parent context.Context, call Call) *observation {
	o := &observation{c: c, report: Report{Call: call}}
	o.ctx = context.WithValue(ctx, observationKey{}, o)
	if o.span = c.options.observer.Start(parent, call); o.span == nil {
		o.span = parent
	}
	o.report.Began = time.Now()
	return o
}

// observationOf returns the call that a context belongs to, or nil. c may be nil.
func (c *Client) observationOf(ctx context.Context) *observation {
	if c == nil || c.options.observer == nil {
		return nil
	}
	o, _ := ctx.Value(observationKey{}).(*observation)
	return o
}

// traceOf returns the trace for the requests that are made with a context, or nil.
func (c *Client) traceOf(ctx context.Context) *core.Trace {
	if o := c.observationOf(ctx); o != nil {
		return &o.trace
	}
	return nil
}

// observe starts to report a call inside a transaction or view. The reader's further calls are part
// of it, so r must be a copy.
func (r *Reader) observe(name string, key []byte, size int) *observation {
	parent := r.tx.observed
	if parent == nil || r.call != nil {
		return nil
	}
	r.call = parent.c.newObservation(r.tx.ctx, parent.span, Call{name, bytes.Clone(key), size})
	r.call.trace.Parent = &parent.trace
	return r.call
}

// context returns the context for the reader's requests.
func (r Reader) context() context.Context {
	if r.call != nil {
		return r.call.ctx
	}
	return r.tx.ctx
}

// beginRun counts an attempt of a transaction. It returns o if the caller gets the Tx, whose calls
// are then reported too.
func (o *observation) beginRun() *observation {
	if o == nil {
		return nil
	}
	o.c.mu.Lock()
	defer o.c.mu.Unlock()
	o.runs++
	switch o.report.Name {
	case "Txn", "View", "Begin":
		return o
	}
	return nil
}

// noteCommit records the key on which a commit has conflicted.
func (o *observation) noteCommit(t *core.Commit, r *kv.Response) {
	if o == nil || r.Code != kv.CodeConflict && r.Code != kv.CodeLocked {
		return
	}
	o.c.mu.Lock()
	defer o.c.mu.Unlock()
	for _, k := range t.Contended {
		if key, ok := kv.StripUserKey(k); ok {
			o.contended = bytes.Clone(key)
			return
		}
	}
}

// noteBackoff records a pause outside the core, which ends now.
func (o *observation) noteBackoff(since time.Duration) {
	o.c.step(func(_ *core.Core, now time.Duration) {
		o.trace.AddWait(core.WaitBackoff, since, now)
	})
}

// yielded records a row or the error of an iterator, when the loop's body has finished with it.
// Each iterator wraps its own yield function: passing that to a generic helper would move every
// loop's body to the heap, also without an observer.
func (o *observation) yielded(at time.Time, err error) {
	o.report.InLoop += time.Since(at)
	if o.err = err; err == nil {
		o.report.Rows++
	}
}

// endBatch is end for the results of a batch.
func (o *observation) endBatch(results *[]OpResult) {
	if o == nil {
		return
	}
	for _, r := range *results {
		if outcome, _ := outcomeOf(r.Err); outcome.Failed() {
			o.err = r.Err
			break
		} else if o.err == nil {
			o.err = r.Err
		}
	}
	o.end(nil)
}

// end reports the call. err points to its result, and is nil for an iterator.
func (o *observation) end(err *error) {
	if o == nil {
		return
	}
	if err != nil {
		o.err = *err
	}
	r, t := o.report, &o.trace
	r.Duration = time.Since(r.Began)
	r.Outcome, r.Err = outcomeOf(o.err)
	o.c.mu.Lock()
	r.Attempts, r.Requests, r.Retries, r.ContendedKey = o.runs, t.Requests, t.Retries, o.contended
	if key, ok := kv.StripUserKey(t.Blocked); ok && o.contended == nil {
		r.ContendedKey = bytes.Clone(key)
	}
	if o.runs == 0 {
		r.Attempts = t.MaxSends
	}
	// The core's time is read before its lock is taken, so a wait can seem to precede the call.
	waited := func(w core.Wait) time.Duration { return min(t.Waited(w), r.Duration) }
	r.Waits = Waits{
		Lookup: waited(core.WaitLookup), Leader: waited(core.WaitLeader),
		Admission: waited(core.WaitAdmission), Locks: waited(core.WaitLocks),
		Backoff: waited(core.WaitBackoff),
	}
	o.c.mu.Unlock()
	if conflict, ok := r.Err.(*ConflictError); ok && conflict.Key != nil {
		r.ContendedKey = conflict.Key
	}
	o.c.options.observer.End(o.span, r)
}

// errAborted stands for an error of the caller's. A call that runs the caller's function also sets
// its result to it beforehand, so that a panic is not reported as a success.
var errAborted = errors.New("aborted by the caller")

// outcomeOf classifies a call's error, and returns a copy that holds no value and none of the
// caller's memory.
func outcomeOf(err error) (Outcome, error) {
	if err == nil {
		return OutcomeOK, nil
	}
	if e, ok := errors.AsType[*Error](err); ok {
		own := *e
		own.Key = bytes.Clone(e.Key)
		return own.outcome(), &own
	}
	if e, ok := errors.AsType[*ConflictError](err); ok {
		own := *e
		own.Key, own.Value = bytes.Clone(e.Key), nil
		return OutcomeConflict, &own
	}
	return OutcomeAborted, errAborted
}

func (e *Error) outcome() Outcome {
	switch e.Kind {
	case ErrNotFound:
		return OutcomeNotFound
	case ErrConflict:
		return OutcomeConflict
	case ErrUnavailable:
		if errors.Is(e.Cause, context.Canceled) || errors.Is(e.Cause, ErrClosed) {
			return OutcomeCanceled
		}
		return OutcomeUnavailable
	case ErrUnknownOutcome:
		return OutcomeUnknown
	case ErrCrossRange:
		return OutcomeCrossRange
	case ErrInvalid:
		return OutcomeInvalid
	case ErrTooLarge:
		return OutcomeTooLarge
	case ErrTooOld:
		return OutcomeTooOld
	case ErrSessionEnded:
		return OutcomeSessionEnded
	case ErrDenied:
		return OutcomeDenied
	case ErrReadOnly:
		return OutcomeReadOnly
	}
	return OutcomeInternal
}
