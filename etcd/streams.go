package etcd

import (
	"context"
	"errors"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/server/membudget"
)

// maxStreams bounds the watch and keep-alive streams of a port. Further streams get an error.
// HTTP/2's per-connection limit is not used, because it would silently block all of the client's
// calls.
const maxStreams = 1 << 17

// What idle streams and watchers take, apart from their connection; see membudget.WatchCost.
const (
	streamBytes  = 22 << 10
	gatewayBytes = 23 << 10 // more for a stream of the JSON gateway
	watcherBytes = 7 << 10
)

// sheddingError has a code that clients retry. After any other refusal they give up their watches.
func sheddingError() error {
	return status.Error(codes.Unavailable, "etcdserver: this node is out of memory, and accepts no watches at present: try again, or use another node")
}

// firstError is the capacity of monitoredStream.ended. Later errors are dropped.
const firstError = 1

// monitoredStream is a watch or keep-alive stream. Clients keep these open forever, so the server
// ends them when it stops, and when they require a leader and none exists.
type monitoredStream struct {
	// ended delivers the error that the handler must return.
	ended chan error
	// close must be called when the handler returns.
	close func()
}

func (m *monitoredStream) interrupt(err error) {
	select {
	case m.ended <- err:
	default:
	}
}

// openStream admits a watch or keep-alive stream, and starts monitoring it.
func (s *Server) openStream(ctx context.Context, head []byte) (*monitoredStream, error) {
	method, _ := grpc.Method(ctx)
	if method == pb.Watch_Watch_FullMethodName && s.cfg.Memory.Shedding() {
		return nil, sheddingError()
	}
	n := streamBytes
	if m := memoryOf(ctx); m != nil && m.http != nil {
		n += gatewayBytes
	}
	idle, err := s.admitIdle(ctx, n)
	if err != nil {
		return nil, err
	}
	owner := callerOf(ctx).Owner()
	if !s.streams.Acquire(owner, maxStreams) {
		idle.Release()
		return nil, status.Errorf(codes.ResourceExhausted, "etcdserver: this node has reached its limit of %d streams: put several watches on one stream, or use another node", maxStreams)
	}
	m := &monitoredStream{ended: make(chan error, firstError)}
	// Clients reopen a stream that ends with Unavailable, and resume their watches on it.
	release := context.AfterFunc(s.stopping, func() { m.interrupt(rpctypes.ErrGRPCStopped) })
	var state *leaderState
	m.close = func() {
		release()
		idle.Release()
		s.streams.Add(owner, -1)
		if state != nil {
			s.leaders.removeStream(state, m)
		}
	}
	if err := s.admitStream(ctx, head); err != nil {
		m.close()
		return nil, err
	}
	if requiresLeader(ctx) {
		state = s.leaders.addStream(head, m)
	}
	return m, nil
}

// admitIdle counts the n bytes that a stream or a watcher takes while it is idle.
func (s *Server) admitIdle(ctx context.Context, n int) (*membudget.Watch, error) {
	method, _ := grpc.Method(ctx)
	conn, cost := s.cfg.Memory.ConnOf(ctx), membudget.WatchCost{
		Bytes: n, ReadBuffer: membudget.ReadBuffer(s.cfg.TLS != nil),
		Essential: method != pb.Watch_Watch_FullMethodName, User: callerOf(ctx).Owner(),
	}
	if m := memoryOf(ctx); m != nil && m.http != nil {
		conn, cost.ReadBuffer = m.claim.Conn(), 0
	}
	idle, err := conn.AdmitWatch(cost)
	if err != nil {
		return nil, status.Errorf(codes.ResourceExhausted, "etcdserver: %v", err)
	}
	return idle, nil
}

// admitStream rejects or redirects a new stream if the keyspace has no leader.
func (s *Server) admitStream(ctx context.Context, head []byte) error {
	if !requiresLeader(ctx) && !fromClientV3(ctx) {
		return nil
	}
	err := s.awaitDecision(ctx, head)
	if !errors.Is(err, rpctypes.ErrGRPCNoLeader) {
		return err
	}
	// clientv3 closes its watches permanently on "no leader", but resumes them after a redirect. It
	// reopens a keep-alive stream after either error.
	method, _ := grpc.Method(ctx)
	if method == pb.Watch_Watch_FullMethodName && s.redirects.allow(ctx, head, time.Now()) {
		return errRedirect
	}
	if requiresLeader(ctx) {
		return err
	}
	return nil
}
