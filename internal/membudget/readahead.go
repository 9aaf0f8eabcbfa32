package membudget

import (
	"context"
	"io"
	"net/http"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/stats"
)

// readAhead is how much of a call's body is read before its handler asks for it. It holds any
// message that may wait for memory, so that such a message leaves the connection's window.
const readAhead = 2 * MinWindow

// LimitReadAhead adds flow control to grpc.Server.ServeHTTP, which reads a request's body as fast
// as it arrives. Handlers must receive with Next, or else see CountReceived.
func LimitReadAhead(g *grpc.Server) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body := &limitedBody{ReadCloser: r.Body, credit: readAhead}
		body.changed.L = &body.mu
		r = r.WithContext(context.WithValue(r.Context(), limitedBodyKey{}, body))
		r.Body = body
		g.ServeHTTP(w, r)
	})
}

// CountReceived lets handlers behind LimitReadAhead use gRPC's RecvMsg, for messages of up to
// MinWindow bytes.
func CountReceived() grpc.ServerOption { return grpc.StatsHandler(receiveCounter{}) }

type limitedBodyKey struct{}

// limitedBody is a request body whose reads wait for credit.
type limitedBody struct {
	io.ReadCloser

	mu      sync.Mutex
	changed sync.Cond
	credit  int
	closed  bool
}

// limitedBodyOf returns nil if the call has gRPC's own flow control.
func limitedBodyOf(ctx context.Context) *limitedBody {
	b, _ := ctx.Value(limitedBodyKey{}).(*limitedBody)
	return b
}

// grant adds credit for bytes that the handler takes. b may be nil.
func (b *limitedBody) grant(n int) {
	if b == nil {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	// Waking the reader for each small message would fill a whole buffer of gRPC's with it.
	if b.credit += n; b.credit >= MinWindow/2 {
		b.changed.Signal()
	}
}

func (b *limitedBody) Read(p []byte) (int, error) {
	b.mu.Lock()
	for b.credit <= 0 && !b.closed {
		b.changed.Wait()
	}
	b.mu.Unlock()
	n, err := b.ReadCloser.Read(p)
	b.grant(-n)
	return n, err
}

// Close ends a Read, for which gRPC waits at the end of a call.
func (b *limitedBody) Close() error {
	err := b.ReadCloser.Close()
	b.mu.Lock()
	defer b.mu.Unlock()
	b.closed = true
	b.changed.Signal()
	return err
}

// receiveCounter grants credit for the messages that RecvMsg returns.
type receiveCounter struct{}

// HandleRPC implements stats.Handler.
func (receiveCounter) HandleRPC(ctx context.Context, s stats.RPCStats) {
	if in, ok := s.(*stats.InPayload); ok {
		limitedBodyOf(ctx).grant(in.WireLength)
	}
}

// TagRPC implements stats.Handler.
func (receiveCounter) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return ctx
}

// TagConn implements stats.Handler.
func (receiveCounter) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return ctx
}

// HandleConn implements stats.Handler.
func (receiveCounter) HandleConn(context.Context, stats.ConnStats) {}
