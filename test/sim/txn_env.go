package sim

import (
	"context"
	"iter"
	"math/rand/v2"
	"time"

	flotilla "github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/core"
	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// txnRunner is the production implementation of client.Txn.
type txnRunner interface {
	Txn(context.Context, func(*flotilla.Tx) error) error
	View(context.Context, func(flotilla.Reader) error) error
	Begin(context.Context) *flotilla.Transaction
	GetAll(context.Context, ...[]byte) ([]flotilla.Result, error)
}

// txnEnv implements plumbing.Env in simulated time. The blocking transaction code runs in a
// coroutine that only events resume, so a run stays deterministic.
type txnEnv struct {
	s      *Sim
	c      *client
	rand   *rand.Rand
	runner txnRunner
	txn    *txn // the transaction in progress; nil for one that is not in the history

	next  func() (struct{}, bool)
	yield func(struct{}) bool
	abort func()
}

func newTxnEnv(c *client, r *rand.Rand) *txnEnv {
	e := &txnEnv{s: c.sim, c: c, rand: r, abort: func() {}}
	clientID := uint64(c.id+1) * (^kv.TicketClient + 1)
	e.runner = friend.Static[flotilla.Client]().NewTxnRunner(e, clientID)
	return e
}

// spawn runs f as a coroutine, up to its first wait.
func (e *txnEnv) spawn(f func()) {
	e.next, e.abort = iter.Pull(func(yield func(struct{}) bool) {
		e.yield = yield
		f()
	})
	e.next()
}

// resume continues the coroutine in a new event, because the caller may be a callback of the client
// core.
func (e *txnEnv) resume() {
	e.s.loop.after(0, func() {
		if !e.c.dead {
			e.next()
		}
	})
}

// suspend waits for resume or stop.
func (e *txnEnv) suspend() { e.yield(struct{}{}) }

// stop kills the client and unwinds its coroutine.
func (e *txnEnv) stop() {
	e.c.dead = true
	e.abort()
}

// stopTransactors ends all coroutines at the end of a run.
func (s *Sim) stopTransactors() {
	for _, t := range s.transactors {
		t.env.stop()
	}
	if s.spans != nil {
		for _, e := range s.spans.envs {
			e.stop()
		}
	}
	if s.queue != nil {
		for _, e := range s.queue.envs {
			e.stop()
		}
	}
}

// txnContext is a context with a deadline in simulated time. The transaction code only calls Err.
type txnContext struct {
	context.Context
	env      *txnEnv
	deadline time.Duration
}

func (c *txnContext) Err() error {
	switch {
	case c.env.c.dead:
		return context.Canceled
	case c.env.Now() >= c.deadline:
		return context.DeadlineExceeded
	}
	return nil
}

func deadlineOf(ctx context.Context) time.Duration { return ctx.(*txnContext).deadline }

func (e *txnEnv) WithTimeout(
	ctx context.Context, d time.Duration,
) (context.Context, context.CancelFunc) {
	child := &txnContext{Context: ctx, env: e, deadline: e.Now() + d}
	if parent, ok := ctx.(*txnContext); ok {
		child.deadline = min(child.deadline, parent.deadline)
	}
	return child, func() {}
}

func (e *txnEnv) Now() time.Duration      { return e.s.loop.now }
func (e *txnEnv) Random() uint64          { return e.rand.Uint64() }
func (e *txnEnv) GCWindow() time.Duration { return 0 }

func (e *txnEnv) WithCore(f func(*core.Core, time.Duration)) { f(e.c.core, e.Now()) }

func (e *txnEnv) Sleep(ctx context.Context, d time.Duration) error {
	if ctx.Err() == nil {
		e.s.loop.after(min(d, deadlineOf(ctx)-e.Now()), e.resume)
		e.suspend()
	}
	return ctx.Err()
}

func (e *txnEnv) Post(r kv.Request) {
	if !e.c.dead && e.s.options.Txns.Reservations {
		e.c.start(&core.Call{
			Request: r, Deadline: e.Now() + time.Second, Done: func(*kv.Response) {},
		})
	}
}

func (e *txnEnv) Do(ctx context.Context, r *kv.Request) (kv.Response, error) {
	if r.Verb == kv.VerbReserve && !e.s.options.Txns.Reservations {
		return kv.Response{Code: kv.CodeUnknownVerb}, nil // the client backs off instead
	}
	responses, err := e.DoAll(ctx, []kv.Request{*r})
	if r.Verb == kv.VerbReserve {
		e.s.count("turns_" + responses[0].Code.String())
	}
	return responses[0], err
}

func (e *txnEnv) DoAll(ctx context.Context, requests []kv.Request) ([]kv.Response, error) {
	responses, left := make([]kv.Response, len(requests)), len(requests)
	for i := range responses {
		responses[i].Code = kv.CodeUnavailable
	}
	if err := ctx.Err(); err != nil {
		return responses, err
	}
	for i, request := range requests {
		call := &core.Call{Request: request, Deadline: deadlineOf(ctx)}
		call.Done = func(r *kv.Response) {
			responses[i] = *r
			if left--; left == 0 {
				e.resume()
			}
		}
		e.c.start(call)
	}
	e.suspend()
	return responses, ctx.Err()
}

// Commit runs a commit and may inject faults into it. It checks that an outcome is reported as
// unknown only if the client could not have determined it.
func (e *txnEnv) Commit(ctx context.Context, m *core.Commit) (kv.Response, error) {
	s, x := e.s, e.txn
	if err := ctx.Err(); err != nil {
		return kv.Response{Code: kv.CodeUnavailable}, err
	}
	m.Deadline = deadlineOf(ctx)
	if x == nil || !x.committing {
		return e.commit(m), ctx.Err()
	}
	x.committing = false
	if chance(e.rand, s.options.Txns.Deaths) {
		e.c.fuse = 1 + e.rand.IntN(10)
	}
	if canary.On(canary.TxnRefreshEarly) && len(m.Writes) > 0 {
		if r, err := e.refreshEarly(ctx, m); r.Code != kv.CodeOK {
			return r, err
		}
	}
	// A cancellation is a fault. While the commit record or a lock request is in flight, it leaves
	// the locks to the nodes, which wait longer than a hold lasts before they resolve them.
	cancellations := 0.03
	if s.options.Additions { // they would keep the hot counters blocked
		cancellations = s.options.Txns.Deaths / 2
	}
	if chance(e.rand, cancellations) && !s.options.Calm {
		x.cancelled = true
		s.loop.after(between(e.rand, 0, 10*time.Millisecond), func() {
			if !e.c.dead {
				e.c.core.CancelCommit(e.Now(), m)
				e.c.arm()
			}
		})
	}
	e.c.forgotten = false
	r := e.commit(m)
	if e.c.dead {
		return r, ctx.Err()
	}
	x.earliest = e.Now()
	s.loop.tracef("transaction %s -> %s at %d", x.d.value, r.Code, r.Timestamp)
	s.count("transactions_" + r.Code.String())
	if r.Code == kv.CodeUnknownOutcome && e.Now() < m.Deadline && !e.c.forgotten {
		s.fail("outcome reported as unknown %s before the deadline: %s", m.Deadline-e.Now(), x.d)
	}
	return r, ctx.Err()
}

func (e *txnEnv) commit(m *core.Commit) kv.Response {
	// returned if the coroutine is stopped before the commit completes
	response := kv.Response{Code: kv.CodeUnknownOutcome}
	m.Done = func(r *kv.Response) {
		response = *r
		e.resume()
	}
	e.c.core.Commit(e.Now(), m)
	e.c.arm()
	e.suspend()
	return response
}

// refreshEarly is a planted bug: it validates the reads before the locks are held.
func (e *txnEnv) refreshEarly(ctx context.Context, m *core.Commit) (r kv.Response, err error) {
	for ; len(m.Reads) > 0 && r.Code == kv.CodeOK; m.Reads = m.Reads[1:] {
		r, err = e.Do(ctx, &kv.Request{
			Verb: kv.VerbRefresh, Key: m.Reads[0].Key, End: m.Reads[0].End, Timestamp: m.Since,
			ExpectedVersion: m.Since,
		})
	}
	return r, err
}
