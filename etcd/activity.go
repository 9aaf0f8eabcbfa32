package etcd

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/internal/reqtrace"
	"github.com/flotilla-kv/flotilla/proto/etcdlockpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/muxport"
)

// This file reports calls to Config.Activity and Config.Metrics. The node that receives a call
// counts it, because only that node knows the client. The leader does not count what is forwarded
// to it.

// operations holds the counters for each kind of call.
type operations struct{ get, put, delete, txn, lease, other *activity.Operation }

func newOperations(r *activity.Recorder) operations {
	return operations{
		get: r.Operation("etcd-range", false), put: r.Operation("etcd-put", true),
		delete: r.Operation("etcd-delete", true), txn: r.Operation("etcd-txn", true),
		lease: r.Operation("etcd-lease", false), other: r.Operation("etcd-other", false),
	}
}

func (o *operations) of(req any) *activity.Operation {
	switch req.(type) {
	case *pb.RangeRequest:
		return o.get
	case *pb.PutRequest:
		return o.put
	case *pb.DeleteRangeRequest:
		return o.delete
	case *pb.TxnRequest:
		return o.txn
	case *pb.LeaseGrantRequest, *pb.LeaseRevokeRequest, *pb.LeaseKeepAliveRequest,
		*pb.LeaseTimeToLiveRequest, *pb.LeaseLeasesRequest:
		return o.lease
	}
	return o.other
}

// clientOf returns the client that made a call, or nil if it is unknown.
func (s *Server) clientOf(ctx context.Context) *activity.Client {
	if p, ok := peer.FromContext(ctx); ok {
		if a, ok := p.LocalAddr.(*muxport.Addr); ok {
			return a.Client
		}
	}
	call, _, _ := s.calls.find(ctx)
	return call.client
}

// Context keys for the user of an authorized call, and for a call's *reqtrace.Trace.
type (
	userKey  struct{}
	traceKey struct{}
)

// observedCall is a request in progress, and the context in which it runs.
type observedCall struct {
	context.Context
	s              *Server
	req            any
	client         *activity.Client
	user, keyspace string // keyspace is empty unless it is valid and the user may use it
	began          time.Duration
	trace          reqtrace.Trace
	counters       *methodCalls // nil on a stream, which countStream counts as a whole
}

// observe begins a request. The caller must call end.
func (s *Server) observe(ctx context.Context, req any) *observedCall {
	c := &observedCall{
		Context: ctx, s: s, req: req, client: s.clientOf(ctx), began: s.cfg.Activity.Now(),
	}
	c.client.Begin(1, s.operations.of(req))
	return c
}

// observeOnStream is observe for a request on a stream, which is already authorized.
func (s *Server) observeOnStream(ctx context.Context, req any) *observedCall {
	c := s.observe(ctx, req)
	user, _ := ctx.Value(userKey{}).(string)
	c.identify(ctx, user)
	return c
}

// admit continues a unary call in the context that authorize has returned.
func (c *observedCall) admit(ctx context.Context, user string) {
	c.identify(ctx, user)
	c.counters = c.s.beginUnary(ctx, c.keyspace, c.began)
}

func (c *observedCall) identify(ctx context.Context, user string) {
	c.Context, c.user, c.keyspace = ctx, user, admittedKeyspace(ctx)
	identifyClient(ctx, c.client, user, c.keyspace)
}

func identifyClient(ctx context.Context, c *activity.Client, user, keyspace string) {
	c.Identify(user, keyspace)
	c.SetAgent(func() []string {
		// The JSON gateway passes on the HTTP header, and then adds its own.
		return slices.Concat(metadata.ValueFromIncomingContext(ctx, "grpcgateway-user-agent"),
			metadata.ValueFromIncomingContext(ctx, "user-agent"))
	})
}

func admittedKeyspace(ctx context.Context) string {
	if name, ok := ctx.Value(keyspaceKey{}).(string); ok && kv.CheckKeyspaceName(name) == nil {
		return name
	}
	return ""
}

// Value implements context.Context.
func (c *observedCall) Value(key any) any {
	if key == (traceKey{}) {
		return &c.trace
	}
	if key == (userKey{}) {
		return c.user
	}
	return c.Context.Value(key)
}

// end records the request's outcome.
func (c *observedCall) end(resp any, err error) {
	c.client.End(1)
	rec, operation := c.s.cfg.Activity, c.s.operations.of(c.req)
	now := rec.Now()
	c.counters.endUnary(c.req, err, now-c.began)
	if errors.Is(err, errRedirect) { // another node will record it as the client's activity
		return
	}
	if err != nil && activity.IsObserver(metadata.ValueFromIncomingContext(c.Context, "user-agent")) {
		return
	}
	switch c.req.(type) {
	case *etcdlockpb.LockRequest, *etcdlockpb.CampaignRequest:
		// These wait for other clients, which does not make the node slow.
		operation.Count(c.client, 0, err != nil)
		return
	}
	operation.Count(c.client, now-c.began, err != nil)
	if weight := rec.Draw(rand.Uint64()); weight > 0 && c.keyspace != "" {
		visitKeys(c.req, resp, func(key []byte, write bool) {
			rec.Sample(c.keyspace, key, write, weight)
		})
	}
	if err == nil {
		c.reportChanges(c.req, resp)
	}
	result := c.result(err)
	if !rec.AdmitSlow(now, now-c.began, result == resultTimeout) {
		return
	}
	slow := activity.SlowRequest{
		Operation: operation, Client: c.client, User: c.user, Keyspace: c.keyspace,
		Range: c.trace.Range, Result: result, Failed: err != nil,
		DeletedKeys: c.trace.DeletedKeys(),
		Times:       c.trace.Times(c.began, now, operation == c.s.operations.get && err == nil),
	}
	if c.keyspace != "" {
		seen := map[string]bool{}
		visitKeys(c.req, resp, func(key []byte, _ bool) {
			if len(seen) == 0 {
				slow.Key = key
			}
			seen[string(key)] = true
		})
		slow.Keys = len(seen)
	}
	rec.LogSlow(&slow)
}

const (
	resultTimeout = "timeout"
	// deadlineSlack is how long before its deadline on the node a client's timeout may arrive, as a
	// cancellation.
	deadlineSlack = 10 * time.Millisecond
)

// result describes an outcome in a fixed phrase.
func (c *observedCall) result(err error) string {
	if err == nil {
		return "ok"
	}
	deadline, limited := c.Deadline()
	switch code := status.Code(err); {
	case errors.Is(err, rpctypes.ErrGRPCTimeout), code == codes.DeadlineExceeded,
		errors.Is(err, rpctypes.ErrGRPCTimeoutDueToLeaderFail),
		code == codes.Canceled && limited && time.Until(deadline) < deadlineSlack:
		return resultTimeout
	case errors.Is(err, rpctypes.ErrGRPCNoLeader):
		return "no leader"
	case errors.Is(err, rpctypes.ErrGRPCCompacted):
		return "compacted"
	case errors.Is(err, rpctypes.ErrGRPCNoSpace):
		return "no space"
	case code == codes.Canceled:
		return "cancelled"
	case code == codes.PermissionDenied, code == codes.Unauthenticated:
		return "denied"
	case code == codes.ResourceExhausted:
		return "overloaded"
	}
	return "error"
}

// visitKeys visits the keys that a request reads or writes. A span counts as its start key, and a
// comparison as a read. resp, if there is one, selects a transaction's branch.
func visitKeys(req, resp any, visit func(key []byte, write bool)) {
	switch r := req.(type) {
	case *pb.RangeRequest:
		visit(r.GetKey(), false)
	case *pb.PutRequest:
		visit(r.GetKey(), true)
	case *pb.DeleteRangeRequest:
		visit(r.GetKey(), true)
	case *pb.TxnRequest:
		for _, compare := range r.GetCompare() {
			visit(compare.GetKey(), false)
		}
		ops, results := branchOf(r, resp)
		for i, op := range ops {
			req, resp := unwrapOp(op, results, i)
			visitKeys(req, resp, visit)
		}
	}
}

// branchOf returns the operations that a transaction ran, and their results. Without a response, it
// assumes that the comparisons hold.
func branchOf(r *pb.TxnRequest, resp any) ([]*pb.RequestOp, []*pb.ResponseOp) {
	ran, _ := resp.(*pb.TxnResponse)
	if ran != nil && !ran.Succeeded {
		return r.GetFailure(), ran.Responses
	}
	return r.GetSuccess(), ran.GetResponses()
}

func unwrapOp(op *pb.RequestOp, results []*pb.ResponseOp, i int) (req, resp any) {
	var result *pb.ResponseOp
	if i < len(results) {
		result = results[i]
	}
	switch op := op.GetRequest().(type) {
	case *pb.RequestOp_RequestRange:
		return op.RequestRange, nil
	case *pb.RequestOp_RequestPut:
		return op.RequestPut, nil
	case *pb.RequestOp_RequestDeleteRange:
		return op.RequestDeleteRange, result.GetResponseDeleteRange()
	case *pb.RequestOp_RequestTxn:
		return op.RequestTxn, result.GetResponseTxn()
	}
	return nil, nil
}

// History receives the changes by etcd clients that count as cluster events.
type History interface {
	KeyspaceRangeDeleted(user, keyspace string, key, end []byte, deleted int64)
	KeyspaceCompacted(user, keyspace string, revision int64)
}

// reportChanges passes the range deletions and compactions of a successful call to Config.History.
func (c *observedCall) reportChanges(req, resp any) {
	h := c.s.cfg.History
	if h == nil {
		return
	}
	switch r := req.(type) {
	case *pb.CompactionRequest:
		h.KeyspaceCompacted(c.user, c.keyspace, r.GetRevision())
	case *pb.DeleteRangeRequest:
		if done, _ := resp.(*pb.DeleteRangeResponse); len(r.GetRangeEnd()) > 0 {
			h.KeyspaceRangeDeleted(c.user, c.keyspace, r.Key, r.RangeEnd, done.GetDeleted())
		}
	case *pb.TxnRequest:
		ops, results := branchOf(r, resp)
		for i, op := range ops {
			c.reportChanges(unwrapOp(op, results, i))
		}
	}
}
