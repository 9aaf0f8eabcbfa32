package server

import (
	"context"
	"net"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/internal/netdial"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/rpc"
)

// callOnce calls the node at addr on a connection of its own. The timeout applies to each round
// trip of the handshakes, and then to the call. The call also gets the time that the handshakes
// took, because a distant node may have to forward it.
func callOnce[Reply any](
	ctx context.Context, s *Server, addr string, timeout time.Duration,
	call func(context.Context, *grpc.ClientConn) (Reply, error),
) (reply Reply, err error) {
	began := time.Now()
	conn, err := rpc.Connect(ctx, addr, timeout, s.cfg.Machine.dial, s.auth.DialOptions()...)
	if err != nil {
		return reply, err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, timeout+time.Since(began))
	defer cancel()
	return call(ctx, conn)
}

// timeAnswer is a node's response to a time request.
type timeAnswer struct {
	*adminpb.TimeReply
	sent, received int64 // on this node's smoothed clock, after the handshakes
	roundTrip      time.Duration
}

// requestTime makes the one call that every node answers without a leader or a clock.
func (s *Server) requestTime(
	ctx context.Context, addr string, timeout time.Duration, r *adminpb.TimeRequest,
) (timeAnswer, error) {
	began := time.Now()
	return callOnce(ctx, s, addr, timeout,
		func(ctx context.Context, conn *grpc.ClientConn) (a timeAnswer, err error) {
			connected := time.Now()
			a.sent = s.clock.Wall()
			a.TimeReply, err = adminpb.NewControlClient(conn).Time(ctx, r)
			a.received = s.clock.Wall()
			// The handshakes are a second sample, in case a process was late for the call.
			a.roundTrip = min(time.Since(connected), connected.Sub(began))
			return a, err
		})
}

func (m Machine) dial(ctx context.Context, addr string) (net.Conn, error) {
	if m.Dial == nil {
		return netdial.Dial(ctx, addr)
	}
	return m.Dial(ctx, addr)
}
