package server

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server/clocksync"
)

// query requests one node's time. The call carries no hybrid timestamps, because it must work
// before the hybrid clock exists and when nodes reject each other's timestamps.
func (k *clockKeeper) query(
	ctx context.Context, addr string,
) (_ clocksync.Vote, roundTrip time.Duration, _ error) {
	reply, err := k.s.requestTime(ctx, addr, k.timeout, &adminpb.TimeRequest{
		ClusterId: k.cluster, SteppedMillis: k.Time().Stepped, Skewed: k.Skew() != 0,
	})
	if err != nil {
		return clocksync.Vote{}, 0, err
	}
	if reply.GetClusterId() != k.cluster || reply.GetNodeId() == uint64(k.self) {
		return clocksync.Vote{}, 0, fmt.Errorf("request the time from %s: unexpected reply from n%d of cluster %016x",
			addr, reply.GetNodeId(), reply.GetClusterId())
	}
	// The peer is too far for an accurate vote, or the process was paused.
	if reply.received-reply.sent > k.timeout.Milliseconds() {
		return clocksync.Vote{}, 0, context.DeadlineExceeded
	}
	return clocksync.NewVote(reply.sent, reply.received, clocksync.Reading{
		Wall: reply.GetWallMillis(), Synchronized: reply.GetSettled(), Guessed: reply.GetGuessed(),
		System: reply.GetSystemMillis(), Floor: reply.GetFloorMillis(),
		Stepped: reply.GetSteppedMillis(), Skipped: reply.GetSkippedMillis(),
		SkewedSince: reply.GetSkewedSinceMillis(), Doubts: reply.GetDoubtMillis(),
	}), reply.roundTrip, nil
}

func otherCluster(cluster uint64) error {
	return refusal.OtherCluster.Errorf("this node belongs to cluster %016x", cluster)
}

// Time returns this node's view of the cluster time.
func (c *controlService) Time(
	_ context.Context, r *adminpb.TimeRequest,
) (*adminpb.TimeReply, error) {
	return c.n.s.clocks.timeReply(r)
}

// startingControl is the Control service of a node that has an identity but no clock yet.
type startingControl struct {
	adminpb.UnimplementedControlServer
	k *clockKeeper
}

// Time is the only call that a starting node serves.
func (c startingControl) Time(
	_ context.Context, r *adminpb.TimeRequest,
) (*adminpb.TimeReply, error) {
	return c.k.timeReply(r)
}

// errStarting returns the error with which a starting node rejects every call except Time. It
// differs from the error of a node that is waiting to join, so that callers do not mistake this
// node for a non-member.
func errStarting() error {
	return status.Error(codes.Unavailable, "starting: this node has not synchronized its clock yet")
}

// onlyTime rejects every call except Time.
func onlyTime(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handle grpc.UnaryHandler,
) (any, error) {
	if info.FullMethod != adminpb.Control_Time_FullMethodName {
		return nil, errStarting()
	}
	return handle(ctx, req)
}

// serveStarting serves time requests until stopStarting is called, so that nodes that start
// together can poll each other. Repeated calls have no effect.
func (s *Server) serveStarting() error {
	if s.stopStarting != nil {
		return nil
	}
	srv := s.auth.NewServer(
		grpc.UnaryInterceptor(onlyTime),
		grpc.UnknownServiceHandler(func(any, grpc.ServerStream) error { return errStarting() }))
	adminpb.RegisterControlServer(srv, startingControl{k: s.clocks})
	stop, err := s.serveTemporarily(srv)
	if err != nil {
		return err
	}
	s.stopStarting = sync.OnceFunc(stop)
	return nil
}

// serveTemporarily serves on a duplicate of the listener until stop is called. gRPC closes the
// listener that it serves, and the port must stay bound.
func (s *Server) serveTemporarily(srv *grpc.Server) (stop func(), err error) {
	ln, err := s.cfg.Machine.Duplicate(s.grpcLn)
	if err != nil {
		return nil, fmt.Errorf("duplicate the listener: %w", err)
	}
	limited := s.limitedGRPC(ln)
	var wg sync.WaitGroup
	wg.Go(func() { _ = srv.Serve(limited) }) // returns on Stop
	return func() {
		srv.Stop()
		wg.Wait()
	}, nil
}
