package etcd

import (
	"context"
	"errors"
	"hash/maphash"
	"sync"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/fairshare"
)

// This file defines how requests are handled while a keyspace has no reachable leader. As in etcd:
//
//   - A call or a new stream that requires a leader fails immediately with "no leader". An open
//     stream that requires one fails a few seconds later (streams.go).
//   - Serializable reads and Status are served by the local replica (local_read.go).
//   - Every other call waits for a leader, and fails after requestTimeout even if its deadline is
//     later.
//
// clientv3 spreads calls over all its endpoints, so with etcd some calls keep timing out for as
// long as a member is partitioned. Two consecutive timeouts make a Kubernetes controller lose its
// leadership. The node therefore first redirects a call from clientv3. If the same call keeps
// returning, the client has no better endpoint, and the call waits as it would with etcd.

// errRedirect makes clientv3 repeat a call at its next endpoint. It repeats a write only for this
// exact text, by which it recognizes a request that was never sent (isSafeRetryMutableRPC). So the
// error must not be returned for a write that was passed to the backend.
//
//lint:allow package-var an immutable error value
var errRedirect = status.Error(codes.Unavailable, "there is no connection available")

const (
	// A call is redirected until this node has seen it minRedirects times and redirectPeriod has
	// elapsed. clientv3 needs longer than that to exhaust its 100 attempts. Distinct calls with
	// identical requests are mistaken for retries of one call only if they begin within
	// deadlineGrain of each other, which is shorter than redirectPeriod.
	minRedirects   = 8
	redirectPeriod = 3 * deadlineGrain
	// redirectMemory is how long a redirected call is remembered. It exceeds clientv3's backoff
	// between attempts.
	redirectMemory = time.Second
	// redirectSlots is the size of the hash table of recently redirected calls. A collision only
	// causes a call to be redirected more often.
	redirectSlots = 4096
	// deadlineGrain is the granularity to which deadlines are truncated, because the attempts of
	// one call have slightly different deadlines.
	deadlineGrain = 100 * time.Millisecond
)

func requiresLeader(ctx context.Context) bool {
	v := metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataRequireLeaderKey)
	return len(v) > 0 && v[0] == rpctypes.MetadataHasLeader
}

// fromClientV3 reports whether a call comes from etcd's Go client, which sends its version in the
// metadata.
func fromClientV3(ctx context.Context) bool {
	return len(metadata.ValueFromIncomingContext(ctx, rpctypes.MetadataClientAPIVersionKey)) > 0
}

// redirectKey is the context key for the bytes that identify retries of a call. The default is the
// encoded request. A nil slice means that the call must not be redirected.
type redirectKey struct{}

func withoutRedirect(ctx context.Context) context.Context {
	return context.WithValue(ctx, redirectKey{}, []byte(nil))
}

// redirects counts how many times each recent call was redirected.
type redirects struct {
	period, memory time.Duration // redirectPeriod and redirectMemory, except in tests

	mu    sync.Mutex
	seed  maphash.Seed
	slots []redirectSlot // allocated on first use
}

type redirectSlot struct {
	call        uint64
	count       int
	first, last time.Time
}

// allow reports whether a call should be redirected, and counts the redirection.
func (r *redirects) allow(ctx context.Context, request []byte, now time.Time) bool {
	if override, ok := ctx.Value(redirectKey{}).([]byte); ok {
		request = override
	}
	if request == nil || !fromClientV3(ctx) {
		return false
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.slots == nil {
		r.seed, r.slots = maphash.MakeSeed(), make([]redirectSlot, redirectSlots)
	}
	var h maphash.Hash
	h.SetSeed(r.seed)
	_, _ = h.Write(request)
	if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
		_, _ = h.WriteString(p.Addr.String())
	}
	if deadline, ok := ctx.Deadline(); ok {
		maphash.WriteComparable(&h, deadline.Truncate(deadlineGrain).UnixMilli())
	}
	call := h.Sum64()
	slot := &r.slots[call%redirectSlots]
	if slot.call != call || now.Sub(slot.last) > r.memory {
		*slot = redirectSlot{call: call, first: now}
	}
	if slot.count >= minRedirects && now.Sub(slot.first) >= r.period {
		return false
	}
	slot.count, slot.last = slot.count+1, now
	return true
}

// send sends a request to the leader of a keyspace. Its errors can be returned to the client
// unchanged.
func (s *Server) send(ctx context.Context, head []byte, r *kv.Request) (*kv.Response, error) {
	r.Trace, _ = ctx.Value(traceKey{}).(*reqtrace.Trace)
	tenant := s.tenantOf(ctx, head, r)
	if err := s.awaitShare(ctx, tenant, r); err != nil {
		return nil, err
	}
	resp, err := s.attempt(ctx, head, r, r.Verb != kv.VerbRun)
	if errors.Is(err, errLeaderLost) { // retry the read as a new request
		resp, err = s.attempt(ctx, head, r, false)
	}
	if resp != nil {
		bytes := len(r.Value) + len(resp.Value)
		s.cfg.Scheduler.Charge(tenant, fairshare.Cost(bytes, r.Trace.TakeVisitedKeys()))
	}
	return resp, err
}

func (s *Server) attempt(
	parent context.Context, head []byte, r *kv.Request, interruptible bool,
) (*kv.Response, error) {
	ctx, cancel := context.WithCancelCause(parent)
	defer cancel(nil)
	_, hasDeadline := parent.Deadline()
	c := &pendingCall{
		cancel: cancel, interruptible: interruptible,
		// A watch would only repeat a query that timed out, and might never catch up.
		scan: r.IsLongQuery() &&
			(hasDeadline || parent.Value(openWatchKey{}) != nil),
	}
	answered := false
	noLeader, decided := s.leaders.begin(head, c)
	defer func() { s.leaders.end(c, answered) }()
	waits := decided != nil
	for decided != nil {
		r.Trace.Enter(reqtrace.Raft, s.cfg.Activity.Now())
		if noLeader {
			if resp, err := s.withoutLeader(ctx, r); resp != nil || err != nil {
				return resp, err
			}
		}
		select {
		case <-decided:
			noLeader, decided = s.leaders.status(c.state)
		case <-ctx.Done():
		}
		if ctx.Err() != nil {
			return nil, unsent(ctx, r)
		}
	}
	if waits {
		r.Trace.Enter(reqtrace.Queue, s.cfg.Activity.Now())
	}
	if resp := s.readBeforeLeader(ctx, c.state, r); resp != nil {
		return resp, nil
	}
	resp, err := s.doAtLeader(ctx, head, r)
	if answered = fromLeader(resp, err); err != nil {
		return nil, interrupted(ctx, err)
	}
	s.terms.observe(head, resp)
	if resp.Demoted() {
		s.dismiss(ctx)
	}
	return resp, nil
}

// withoutLeader handles a request that has not been sent, for a keyspace that has no leader. It
// returns neither a response nor an error if the request should wait.
func (s *Server) withoutLeader(ctx context.Context, r *kv.Request) (*kv.Response, error) {
	if requiresLeader(ctx) {
		return nil, rpctypes.ErrGRPCNoLeader
	}
	if resp := s.readWithoutLeader(ctx, r); resp != nil {
		return resp, nil
	}
	request := r.Value
	if request == nil {
		request = r.Key
	}
	if s.redirects.allow(ctx, request, time.Now()) {
		return nil, errRedirect
	}
	return nil, nil
}

// unsent returns the error for a request that was cancelled or timed out while waiting for a
// leader. For a write that times out at this stage, etcd returns DeadlineExceeded, and clientv3
// retries the write until its own deadline. That is safe only if no part of the write was passed to
// the backend.
func unsent(ctx context.Context, r *kv.Request) error {
	err := interrupted(ctx, ctx.Err())
	override, overridden := ctx.Value(redirectKey{}).([]byte)
	partlyDone := overridden && override == nil
	if r.Verb == kv.VerbRun && !partlyDone && errors.Is(err, rpctypes.ErrGRPCTimeout) {
		return status.Error(codes.DeadlineExceeded, context.DeadlineExceeded.Error())
	}
	return err
}

// interrupted is like contextError, but returns the cause if the monitor cancelled the call.
func interrupted(ctx context.Context, err error) error {
	cause := context.Cause(ctx)
	if errors.Is(cause, errLeaderLost) || errors.Is(cause, rpctypes.ErrGRPCTimeout) {
		return cause
	}
	return contextError(ctx, err)
}

// checkLeader rejects a call that requires a leader if the keyspace has no leader. It is used for
// calls that the node serves locally.
func (s *Server) checkLeader(ctx context.Context) error {
	if !requiresLeader(ctx) {
		return nil
	}
	head, err := s.headOf(ctx)
	if err != nil {
		return err
	}
	return s.awaitDecision(ctx, head)
}

// awaitDecision returns the "no leader" error if a keyspace has no reachable leader. It blocks only
// while reachability is unknown.
func (s *Server) awaitDecision(ctx context.Context, head []byte) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	c := &pendingCall{cancel: cancel}
	noLeader, decided := s.leaders.begin(head, c)
	defer s.leaders.end(c, false)
	for !noLeader && decided != nil {
		select {
		case <-decided:
			noLeader, decided = s.leaders.status(c.state)
		case <-ctx.Done():
			return interrupted(ctx, ctx.Err())
		}
	}
	if noLeader {
		return rpctypes.ErrGRPCNoLeader
	}
	return nil
}
