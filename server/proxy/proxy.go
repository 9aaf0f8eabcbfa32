// Package proxy forwards client streams to nodes that a client cannot reach directly.
//
// The client opens its stream at a reachable node, and names the target in the metadata. The proxy
// copies frames without decoding them, with one goroutine and one frame in flight per direction. It
// reads a frame only after sending the previous one, which preserves backpressure. Both halves end
// together, and the client receives the target's status.
//
// The proxy tells the target who the client is (auth.Manager.OnBehalf). A stream is forwarded at
// most once, so stale routing information cannot cause a loop.
package proxy

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/server/membudget"
)

// Metadata keys that identify the target of a stream and the proxy. The proxy's ID is sent to both
// ends.
const (
	toKey  = "flotilla-to"
	viaKey = "flotilla-via"
)

// Metadata keys in which the proxy passes on the client's address and user agent.
const (
	addressKey = "flotilla-client-address"
	AgentKey   = "flotilla-client-agent"
)

// Origin returns the address of a stream's client, and the node that forwards the stream or 0. Only
// a peer that is trusted to be a node can speak for another address.
func Origin(ctx context.Context, trusted bool) (address string, via ids.NodeID) {
	from := metadata.ValueFromIncomingContext(ctx, addressKey)
	by := metadata.ValueFromIncomingContext(ctx, viaKey)
	if trusted && len(from) == 1 && len(by) == 1 {
		id, _ := strconv.ParseUint(by[0], 10, 64)
		return from[0], ids.NodeID(id)
	}
	if p, ok := peer.FromContext(ctx); ok && p.Addr != nil {
		address = p.Addr.String()
	}
	return address, 0
}

// withOrigin adds what Origin and AgentKey need to the outgoing context.
func withOrigin(ctx context.Context) context.Context {
	address, _ := Origin(ctx, false)
	ctx = metadata.AppendToOutgoingContext(ctx, addressKey, address)
	agent := metadata.ValueFromIncomingContext(ctx, "user-agent")
	unsendable := func(r rune) bool { return r < ' ' || r > '~' }
	if len(agent) == 1 && !strings.ContainsFunc(agent[0], unsendable) {
		ctx = metadata.AppendToOutgoingContext(ctx, AgentKey, agent[0])
	}
	return ctx
}

const (
	// connectTimeout limits the time to connect to the target. The client waits 1.5 s for a proxied
	// connection, and needs an error before then so that it can try another route.
	connectTimeout = time.Second
	// maxStreams limits the streams to one target. They share a connection, which allows
	// rpc.MaxConcurrentStreams.
	maxStreams = 900

	// A buffer is allocated before its frame arrives, so its size is estimated from the previous
	// frame and clamped to these limits. An idle stream therefore holds little memory.
	minFrameBuffer = 4 << 10
	maxFrameBuffer = 64 << 10
)

// Proxy forwards client streams to other nodes. It is safe for concurrent use.
type Proxy struct {
	self     ids.NodeID
	connect  func(ids.NodeID) (grpc.ClientConnInterface, error)
	stopping func() bool
	memory   *membudget.Budget
	// onBehalf adds the client's identity to the outgoing context.
	onBehalf func(context.Context) context.Context

	pumps sync.WaitGroup

	mu   sync.Mutex
	open map[ids.NodeID]int

	streams, refused, frames atomic.Uint64 // totals since startup
}

// New returns the proxy of node self. It refuses new streams while stopping returns true.
func New(
	self ids.NodeID, connect func(ids.NodeID) (grpc.ClientConnInterface, error),
	stopping func() bool, onBehalf func(context.Context) context.Context, memory *membudget.Budget,
) *Proxy {
	return &Proxy{
		self: self, connect: connect, stopping: stopping, onBehalf: onBehalf, memory: memory,
		open: map[ids.NodeID]int{},
	}
}

// Intercept is the gRPC stream interceptor. It forwards streams that are addressed to other nodes.
func (p *Proxy) Intercept(
	srv any, s grpc.ServerStream, info *grpc.StreamServerInfo, handle grpc.StreamHandler,
) error {
	md, _ := metadata.FromIncomingContext(s.Context())
	names := md.Get(toKey)
	if len(names) == 0 || !isClientStream(info.FullMethod) {
		return handle(srv, s)
	}
	number, err := strconv.ParseUint(names[0], 10, 64)
	to := ids.NodeID(number)
	switch {
	case err != nil || to == 0:
		return status.Errorf(codes.InvalidArgument, "%s: %q is not a node ID",
			toKey, names[0])
	case to == p.self:
		return handle(srv, s)
	case len(md.Get(viaKey)) > 0:
		return refusal.Misaddressed(p.self,
			fmt.Sprintf("stream is addressed to %v and was already forwarded", to))
	}
	// This header tells the client that it has reached the proxy, so any later error occurred
	// between the proxy and the target.
	err = s.SendHeader(metadata.Pairs(viaKey, strconv.FormatUint(uint64(p.self), 10)))
	if err != nil {
		return err
	}
	if err := p.enter(to); err != nil {
		p.refused.Add(1)
		return err
	}
	defer p.leave(to)
	return p.forward(s, to, info.FullMethod)
}

// isClientStream reports whether method is a stream that clients open at each node.
func isClientStream(method string) bool {
	return method == "/flotilla.KV/Stream" || method == "/flotilla.Watch/Stream"
}

func (p *Proxy) enter(to ids.NodeID) error {
	if p.stopping() {
		return status.Errorf(codes.Unavailable, "%v is stopping", p.self)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.open[to] >= maxStreams {
		return status.Errorf(codes.ResourceExhausted,
			"%v is already forwarding %d streams to %v: try another node", p.self, maxStreams, to)
	}
	p.open[to]++
	p.streams.Add(1)
	return nil
}

func (p *Proxy) leave(to ids.NodeID) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.open[to]--; p.open[to] == 0 {
		delete(p.open, to)
	}
}

// forward connects a client to the target until either ends the stream.
func (p *Proxy) forward(s grpc.ServerStream, to ids.NodeID, method string) error {
	ctx, cancel := context.WithCancelCause(withOrigin(p.onBehalf(s.Context())))
	defer cancel(nil)
	out, err := p.dial(ctx, cancel, to, method)
	if err != nil {
		p.refused.Add(1)
		return err
	}
	c := &client{stream: s, conn: p.memory.ConnOf(ctx)}
	// This goroutine exits soon after forward returns, because returning closes the client's stream
	// and unblocks RecvMsg.
	p.pumps.Go(func() {
		if err := p.pumpRequests(c, out); !errors.Is(err, io.EOF) {
			cancel(err)
			return
		}
		_ = out.CloseSend() // either side has finished; the target's status is read below
	})
	err = p.pumpResponses(out, c)
	if errors.Is(err, io.EOF) {
		return nil
	}
	if cause := context.Cause(ctx); cause != nil {
		return cause
	}
	return err
}

// dial opens the stream to the target.
func (p *Proxy) dial(
	ctx context.Context, cancel context.CancelCauseFunc, to ids.NodeID, method string,
) (grpc.ClientStream, error) {
	conn, err := p.connect(to)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	late := time.AfterFunc(connectTimeout, func() { cancel(context.DeadlineExceeded) })
	out, err := conn.NewStream(metadata.AppendToOutgoingContext(ctx,
		toKey, strconv.FormatUint(uint64(to), 10), viaKey, strconv.FormatUint(uint64(p.self), 10)),
		&grpc.StreamDesc{StreamName: "Stream", ServerStreams: true, ClientStreams: true}, method)
	if !late.Stop() && err == nil {
		err = fmt.Errorf("no connection within %v", connectTimeout)
	}
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "%v cannot be reached from %v: %s", to, p.self,
			status.Convert(err).Message())
	}
	return out, nil
}

// client is the client's half of a forwarded stream.
type client struct {
	stream  grpc.ServerStream
	conn    *membudget.Conn
	sending sync.Mutex
}

// send sends a frame, or ends the stream if there is no memory to keep it. The client then retries.
func (c *client) send(frame *framecodec.Raw) error {
	if len(frame.Data) > maxFrameBuffer {
		claim := c.conn.Claim(membudget.Reply)
		// The frame has arrived already, so it may exceed its connection's share.
		n, budget := len(frame.Data), c.conn.Budget().Stats()
		if budget.Reserved+n > budget.Limit && claim.TryGrow(n) != nil {
			return status.Error(codes.ResourceExhausted, membudget.ErrOverloaded.Error())
		}
		claim.Hold(frame)
		claim.Release()
	}
	c.sending.Lock()
	defer c.sending.Unlock()
	return c.stream.SendMsg(frame)
}

// pumpRequests copies frames to the target until that fails.
func (p *Proxy) pumpRequests(c *client, out grpc.ClientStream) error {
	for {
		in, err := c.conn.ReceiveFrame(c.stream.Context())
		switch {
		case err != nil:
		case in.Refusal != nil:
			header := kv.AppendFrameHeader(nil, kv.FrameResponses, 0, 1)
			err = c.send(&framecodec.Raw{Data: kv.AppendResponse(header, in.Refusal)})
		default:
			p.frames.Add(1)
			frame := &framecodec.Raw{Data: in.Data}
			if in.Claim != nil {
				in.Claim.Hold(frame)
				in.Claim.Release()
			}
			err = out.SendMsg(frame)
		}
		if err != nil {
			return err
		}
	}
}

// pumpResponses copies frames to the client until that fails. gRPC returns each buffer to the pool
// after sending it.
func (p *Proxy) pumpResponses(out grpc.ClientStream, c *client) error {
	pool := framecodec.Buffers()
	for size := minFrameBuffer; ; {
		buffer := pool.Get(size)
		frame := framecodec.Raw{Data: *buffer, Again: true, Pool: pool}
		if err := out.RecvMsg(&frame); err != nil {
			pool.Put(buffer)
			return err
		}
		if len(frame.Data) > cap(*buffer) { // the frame needed a larger buffer
			pool.Put(buffer)
		}
		size = min(max(len(frame.Data), minFrameBuffer), maxFrameBuffer)
		p.frames.Add(1)
		if err := c.send(&frame); err != nil {
			return err
		}
	}
}

// Wait waits for the goroutines of all streams. Call it after the gRPC server has stopped.
func (p *Proxy) Wait() { p.pumps.Wait() }

// Counts returns the number of forwarded and refused streams.
func (p *Proxy) Counts() (forwarded, refused uint64) { return p.streams.Load(), p.refused.Load() }
