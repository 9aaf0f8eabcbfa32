package etcd

import (
	"context"
	"errors"
	"fmt"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/etcdlockpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// This file implements the Lock service, and the wait queue that it shares with the Election
// service. The queue is that of etcd's client libraries, so both can be used on one name: each
// participant has the key NAME/LEASE, and the key with the lowest create revision holds the lock.
//
// The node keeps no state about a lock. It acts as a client, and calls the Server's KV and Watch
// methods with the caller's context, so the caller's permissions apply.

// defaultLockTTL is the TTL in seconds of the lease for a request that names none, as in etcd.
const defaultLockTTL = 60

var (
	// errSessionExpired has the text of etcd's error, which clients match.
	errSessionExpired = errors.New("mutex: session is expired")
	errKeyDeleted     = errors.New("the key was deleted while it was in the wait queue")
)

// lockService implements the Lock and Election services.
type lockService struct {
	s *Server
	// stop cancels serving, and with it the writes that outlive their callers. The port calls it
	// when it closes its connections.
	serving context.Context
	stop    context.CancelFunc
}

func newLockService(s *Server) *lockService {
	l := &lockService{s: s}
	l.serving, l.stop = context.WithCancel(s.ctx)
	return l
}

// queueEntry is a key in a wait queue.
type queueEntry struct {
	name, key []byte
	lease     int64
	created   int64              // the key's create revision, which orders the queue
	joined    *pb.ResponseHeader // of this call's put
	acquired  *pb.ResponseHeader // of the read that found the key first in the queue
}

func (l *lockService) lock(
	ctx context.Context, r *etcdlockpb.LockRequest,
) (*etcdlockpb.LockResponse, error) {
	e, err := l.acquire(ctx, r.Name, r.Lease, nil)
	if errors.Is(err, errKeyDeleted) {
		err = errSessionExpired
	}
	if err != nil {
		return nil, err
	}
	return &etcdlockpb.LockResponse{Header: lockHeader(e.acquired), Key: e.key}, nil
}

func (l *lockService) unlock(
	ctx context.Context, r *etcdlockpb.UnlockRequest,
) (*etcdlockpb.HeaderResponse, error) {
	resp, err := l.s.DeleteRange(ctx, &pb.DeleteRangeRequest{Key: r.Key})
	if err != nil {
		return nil, err
	}
	return &etcdlockpb.HeaderResponse{Header: lockHeader(resp.Header)}, nil
}

// acquire joins the queue of a name, and waits until it is first. If it fails, it leaves the queue.
func (l *lockService) acquire(
	ctx context.Context, name []byte, lease int64, value []byte,
) (*queueEntry, error) {
	ctx, release, err := l.retainCaller(ctx)
	if err != nil {
		return nil, err
	}
	defer release()
	if lease, err = l.leaseOrNew(ctx, lease); err != nil {
		return nil, err
	}
	e := &queueEntry{name: name, key: fmt.Appendf(nil, "%s/%x", name, lease), lease: lease}
	if err := l.join(ctx, e, value); err != nil {
		return nil, err
	}
	// The key is written, so the call can no longer be redirected as one that had no effect.
	ctx = withoutRedirect(untraced(ctx))
	switch isNew := e.created == e.joined.Revision; {
	case e.acquired == nil:
		err = l.await(ctx, e)
	case isNew && ctx.Err() != nil: // the caller would not learn that it holds the lock
		err = contextError(ctx, ctx.Err())
	}
	if err != nil && !errors.Is(err, errKeyDeleted) {
		l.leave(ctx, e)
	}
	return e, err
}

// retainCaller keeps the caller of a JSON request known after that request has ended, because
// leaving the queue needs the caller's permissions.
func (l *lockService) retainCaller(
	ctx context.Context,
) (_ context.Context, release func(), err error) {
	caller, passed, err := l.s.calls.find(ctx)
	if !passed || err != nil {
		return ctx, func() {}, err
	}
	id := l.s.calls.begin(caller)
	md, _ := metadata.FromIncomingContext(ctx) // returns a copy
	md.Set(callKey, id)
	return metadata.NewIncomingContext(ctx, md), func() { l.s.calls.end(id) }, nil
}

func (l *lockService) leaseOrNew(ctx context.Context, lease int64) (int64, error) {
	if lease != 0 {
		return lease, nil
	}
	resp, err := l.s.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: defaultLockTTL})
	return resp.GetID(), err
}

// detach returns a context for a write that must finish even if the caller cancels.
func (l *lockService) detach(ctx context.Context) (_ context.Context, release func()) {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	stop := context.AfterFunc(l.serving, cancel)
	return ctx, func() {
		stop()
		cancel()
	}
}

// join writes e's key. A key that exists keeps its position, so a call can be retried on any node.
//
// Unlike etcd, join also writes a key that exists. The new mod revision keeps an earlier, cancelled
// call from deleting the key (see leave) after this call has reported that the lock is held.
func (l *lockService) join(ctx context.Context, e *queueEntry, value []byte) error {
	if ctx.Err() != nil {
		return contextError(ctx, ctx.Err())
	}
	ctx, release := l.detach(ctx) // or a cancelled call would not know whether to leave the queue
	defer release()
	resp, err := l.s.Txn(ctx, &pb.TxnRequest{Success: []*pb.RequestOp{
		queuePut(&pb.PutRequest{Key: e.key, Value: value, Lease: e.lease, PrevKv: true}),
		queueRead(firstInQueue(e.name)),
	}})
	if err != nil {
		return err
	}
	e.joined, e.created = resp.Header, resp.Header.Revision
	if previous := resp.Responses[0].GetResponsePut().GetPrevKv(); previous != nil {
		e.created = previous.CreateRevision
	}
	if queueKey(resp.Responses[1].GetResponseRange()).GetCreateRevision() == e.created {
		e.acquired = resp.Header
	}
	return nil
}

// await waits until no key precedes e. It watches only e's predecessor, so that a release wakes one
// waiter, and e's own key, so that it ends when the lease does.
func (l *lockService) await(ctx context.Context, e *queueEntry) error {
	ctx, release, err := l.admitWaiter(ctx)
	if err != nil {
		return err
	}
	defer release()
	predecessor := firstInQueue(e.name)
	predecessor.SortOrder, predecessor.MaxCreateRevision = pb.RangeRequest_DESCEND, e.created-1
	predecessor.KeysOnly = true
	look := &pb.TxnRequest{Success: []*pb.RequestOp{
		queueRead(&pb.RangeRequest{Key: e.key, KeysOnly: true}), queueRead(predecessor),
	}}
	for {
		resp, err := retryIdempotent(ctx, l.s.Txn, look)
		if err != nil {
			return err
		}
		if queueKey(resp.Responses[0].GetResponseRange()).GetCreateRevision() != e.created {
			return errKeyDeleted
		}
		ahead := queueKey(resp.Responses[1].GetResponseRange())
		if ahead == nil {
			e.acquired = resp.Header
			return nil
		}
		from := resp.Header.Revision + 1
		err = l.watchWhile(ctx, func(ev *mvccpb.Event) (bool, error) {
			return ev.Type != mvccpb.Event_DELETE, nil
		}, &pb.WatchCreateRequest{Key: ahead.Key, StartRevision: from},
			&pb.WatchCreateRequest{Key: e.key, StartRevision: from})
		if err != nil {
			return err
		}
	}
}

// admitWaiter counts a call that waits as a stream. The context ends when such a stream would, with
// the stream's error as its cause.
func (l *lockService) admitWaiter(
	ctx context.Context,
) (_ context.Context, release func(), err error) {
	head, err := l.s.headOf(ctx)
	if err != nil {
		return nil, nil, err
	}
	monitored, err := l.s.openStream(ctx, head)
	if err != nil {
		return nil, nil, err
	}
	ctx, cancel := context.WithCancelCause(ctx)
	l.s.running.Go(func() {
		select {
		case err := <-monitored.ended:
			cancel(err)
		case <-ctx.Done():
		}
	})
	return ctx, func() {
		cancel(nil)
		monitored.close()
	}, nil
}

// leave deletes e's key, unless a later call has written it. If the keyspace is unreachable, the
// key stays until its lease ends or the client retries, as after the loss of this node.
func (l *lockService) leave(ctx context.Context, e *queueEntry) {
	ctx, release := l.detach(ctx)
	defer release()
	ctx = context.WithValue(ctx, urgentKey{}, true) // there is at most one for each waiter
	ctx, cancel := context.WithTimeout(ctx, requestTimeout)
	defer cancel()
	_, _ = retryIdempotent(ctx, l.cleanUp, &pb.TxnRequest{
		Compare: []*pb.Compare{{
			Key: e.key, Target: pb.Compare_MOD,
			TargetUnion: &pb.Compare_ModRevision{ModRevision: e.joined.Revision},
		}},
		Success: []*pb.RequestOp{queueDelete(e.key)},
	})
}

// cleanUp runs a transaction that only deletes, without authorizing it. A waiter who has lost
// permission must still leave the queue, or their key would take the lock and never release it.
func (l *lockService) cleanUp(ctx context.Context, r *pb.TxnRequest) (*pb.TxnResponse, error) {
	head, err := l.s.headOf(ctx)
	if err != nil {
		return nil, err
	}
	resp := &pb.TxnResponse{}
	_, err = l.s.callUnchecked(ctx, &kv.Request{
		Verb: kv.VerbRun, Key: head, Value: keyspace.Encode(r), Flags: kv.FlagDelete,
	}, resp)
	return resp, err
}

// retryIdempotent repeats a call through overload and the loss of a leader, until ctx ends.
func retryIdempotent[Req, Resp any](
	ctx context.Context, call func(context.Context, Req) (Resp, error), r Req,
) (Resp, error) {
	for {
		resp, err := call(ctx, r)
		switch code := status.Code(err); {
		case err != nil && ctx.Err() != nil:
			return resp, endedError(ctx)
		case errors.Is(err, rpctypes.ErrGRPCNoLeader) && requiresLeader(ctx),
			errors.Is(err, errDemoted),
			code != codes.Unavailable && code != codes.DeadlineExceeded &&
				!errors.Is(err, rpctypes.ErrGRPCRequestTooManyRequests):
			return resp, err
		}
		select {
		case <-time.After(retryDelay):
		case <-ctx.Done():
			return resp, endedError(ctx)
		}
	}
}

// endedError returns the error for a context from admitWaiter that has ended.
func endedError(ctx context.Context) error {
	if cause := context.Cause(ctx); status.Code(cause) == codes.Unavailable {
		return cause
	}
	return status.FromContextError(ctx.Err()).Err()
}

// untraced hides the call's trace, which is not safe for the concurrent requests of a watch.
func untraced(ctx context.Context) context.Context {
	return context.WithValue(ctx, traceKey{}, nil)
}

// firstInQueue returns the request for the key that holds a lock or leads an election.
func firstInQueue(name []byte) *pb.RangeRequest {
	return &pb.RangeRequest{
		Key: fmt.Appendf(nil, "%s/", name), RangeEnd: fmt.Appendf(nil, "%s%c", name, '/'+1),
		SortTarget: pb.RangeRequest_CREATE, SortOrder: pb.RangeRequest_ASCEND, Limit: 1,
	}
}

func queueKey(r *pb.RangeResponse) *mvccpb.KeyValue {
	if len(r.GetKvs()) == 0 {
		return nil
	}
	return r.Kvs[0]
}

func queueRead(r *pb.RangeRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestRange{RequestRange: r}}
}

func queuePut(r *pb.PutRequest) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestPut{RequestPut: r}}
}

func queueDelete(key []byte) *pb.RequestOp {
	return &pb.RequestOp{Request: &pb.RequestOp_RequestDeleteRange{
		RequestDeleteRange: &pb.DeleteRangeRequest{Key: key},
	}}
}

func lockHeader(h *pb.ResponseHeader) *etcdlockpb.ResponseHeader {
	return &etcdlockpb.ResponseHeader{
		ClusterId: h.ClusterId, MemberId: h.MemberId, Revision: h.Revision, RaftTerm: h.RaftTerm,
	}
}
