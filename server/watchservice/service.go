// Package watchservice serves native watches, with one bidirectional stream per client and node in
// addition to the batch stream. Package ranges provides the changes. This package tracks each
// client's watches, flow control and progress; proto/kv/watch.go describes the protocol.
//
// Changes are not buffered here. They are read only when the stream can send them, so a slow or
// stalled client costs nothing beyond its watches.
package watchservice

import (
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/activity"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/signal"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// minFrameInterval is the minimum time between two frames of a stream. It batches changes under
// load, and a change after a pause is still sent immediately.
const minFrameInterval = 2 * time.Millisecond

// backupFrameInterval replaces minFrameInterval for a backup agent. Each frame costs the node and
// the agent as much CPU time as about a hundred changes do. The interval is short enough for a
// range's change buffer to cover it at any write rate.
const backupFrameInterval = 40 * time.Millisecond

// Config holds the dependencies and settings of a Service.
type Config struct {
	Table  *ranges.Table
	Clock  *hlc.Hybrid
	Memory *membudget.Budget
	Greet  func(grpc.ServerStream) error // exchanges hellos
	Adopt  func(hlc.Timestamp) error     // advances the clock to a client's stamp
	Pause  func(context.Context, time.Duration)
	// Caller and Denied are as in kvservice.Config.
	Caller func(context.Context) *access.Caller
	Denied func(s context.Context, verb, why string)
	// Connect returns the record of a stream's client, as kvservice.Service.Connect does.
	Connect func(context.Context) *activity.Client
}

// Service serves watch streams. It is safe for concurrent use.
type Service struct {
	cfg     Config
	limits  Limits
	streams atomic.Int64
	leaving chan struct{} // closed by Leave
}

// New returns a service. Call Register to serve it.
func New(cfg Config) *Service {
	k := &Service{cfg: cfg, leaving: make(chan struct{})}
	k.limits.counts = cfg.Table.Counts
	return k
}

// Leave asks all clients to close their streams and resume on other nodes.
func (k *Service) Leave() { close(k.leaving) }

// Streams returns the number of open watch streams.
func (k *Service) Streams() int { return int(k.streams.Load()) }

// handler is the interface that gRPC checks the registered value against.
type handler interface {
	serve(s grpc.ServerStream) error
}

// Register adds the service to a gRPC server.
func (k *Service) Register(s grpc.ServiceRegistrar) {
	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: "flotilla.Watch",
		HandlerType: (*handler)(nil),
		Streams: []grpc.StreamDesc{{
			StreamName: "Stream", ServerStreams: true, ClientStreams: true,
			Handler: func(srv any, s grpc.ServerStream) error { return srv.(handler).serve(s) },
		}},
	}, k)
}

// serve runs one stream until the client ends it or it breaks.
func (k *Service) serve(s grpc.ServerStream) error {
	// count before checking k.leaving, so that a concurrent drain cannot miss this stream
	k.streams.Add(1)
	defer k.streams.Add(-1)
	select {
	case <-k.leaving:
		return status.Error(codes.Unavailable, "the node is stopping")
	default:
	}
	if err := k.cfg.Greet(s); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(s.Context())
	news := signal.New()
	session := NewSession(k.cfg.Table, &k.limits, news.Give)
	session.caller = k.cfg.Caller(ctx)
	session.client = k.cfg.Connect(ctx)
	defer session.client.Close()
	session.node = session.client == nil
	session.claim = k.cfg.Memory.ConnOf(ctx).Claim(membudget.Native)
	defer session.claim.Release()
	session.claim.SetUser(session.caller.Name())
	session.denied = func(why string) { k.cfg.Denied(ctx, "watch", why) }
	defer session.caller.Watch(session.recheck)()
	defer session.Close()
	var writer sync.WaitGroup
	defer writer.Wait()
	defer cancel()
	writer.Go(func() { k.write(ctx, s, session, news) })
	if err := k.read(s, session); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// read passes a client's requests to its session.
func (k *Service) read(s grpc.ServerStream, session *Session) error {
	for {
		var in framecodec.Raw
		if err := s.RecvMsg(&in); err != nil {
			return err
		}
		session.client.Received(len(in.Data))
		var f kv.Frame
		if err := kv.DecodeFrame(in.Data, &f); err != nil {
			return status.Error(codes.InvalidArgument, err.Error())
		}
		// Adopt the stamp first, or a progress request could return an older timestamp.
		if err := k.cfg.Adopt(f.Stamp); err != nil {
			return status.Error(codes.Unavailable, err.Error())
		}
		for i := range f.Requests {
			session.Handle(&f.Requests[i])
		}
	}
}

// write sends the session's responses, at most once per minFrameInterval. If a send fails, the
// stream is broken and the reader will notice.
func (k *Service) write(
	ctx context.Context, s grpc.ServerStream, session *Session, news signal.Signal,
) {
	leaving := k.leaving
	alive := newHeartbeat(func() {
		// If a disk hangs and the leaders move away, silence makes the client follow them.
		if session.readsAsLeader() {
			ping := []kv.Response{{Found: true}}
			_ = k.send(s, session, &kv.Frame{Kind: kv.FrameResponses, Responses: ping})
		}
	})
	for {
		list := alive.during(session.Fill)
		for rest := list; len(rest) > 0; {
			n := fitInFrame(rest)
			if k.send(s, session, &kv.Frame{Kind: kv.FrameResponses, Responses: rest[:n]}) != nil {
				return
			}
			rest = rest[n:]
		}
		clear(list)
		session.release()
		if session.More() {
			continue
		}
		if len(list) > 0 {
			k.cfg.Pause(ctx, session.Interval())
		}
		select {
		case <-news:
		case <-ctx.Done():
			return
		case <-leaving:
			leaving = nil
			if k.send(s, session, &kv.Frame{Kind: kv.FrameLeaving}) != nil {
				return
			}
		}
	}
}

func (k *Service) send(s grpc.ServerStream, session *Session, f *kv.Frame) error {
	f.Stamp = k.cfg.Clock.NowOrLast()
	pool := framecodec.Buffers()
	buf := pool.Get(f.Size())
	data := f.AppendTo((*buf)[:0])
	session.client.Sent(len(data))
	frame := session.claim.Hold(&framecodec.Raw{Data: data, Pool: pool})
	session.claim.BeginTransfer()
	defer session.claim.EndTransfer()
	return s.SendMsg(frame)
}
