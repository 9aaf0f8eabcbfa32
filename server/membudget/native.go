package membudget

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	// maxBatchFrame is the largest frame in which the Go client sends several requests. Up to this
	// size a frame is always read, because it may hold keep-alives.
	maxBatchFrame = 256<<10 + kv.FrameOverhead
	// discardBytes is the buffer through which a refused request is skipped.
	discardBytes = 32 << 10
	// maxWriteWait is the longest that a received request keeps its stream from being read.
	maxWriteWait = time.Second
)

// NativeWindow returns the flow-control window of a native client. Its streams are always read, but
// gRPC fills their windows while the readers wait for a core. Those of 256 clients fit the limit.
func (b *Budget) NativeWindow() int32 {
	const clients, minWindow, maxWindow = 256, 256 << 10, 4 << 20
	return int32(min(max(b.limit()/clients, minWindow), maxWindow))
}

// GrowOrRefuse is like TryGrow, but returns a refusal for the native protocol.
func (c *Claim) GrowOrRefuse(n int) *kv.Response { return c.refusalOf(c.TryGrow(n), n) }

func (c *Claim) refusalOf(err error, n int) *kv.Response {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, ErrTooLarge):
		return &kv.Response{Code: kv.CodeTooLarge, Message: err.Error()}
	}
	return c.conn.budget.Refusal(n)
}

// Refusal returns the response to a native request that could not have n bytes.
func (b *Budget) Refusal(n int) *kv.Response {
	return &kv.Response{
		Code: kv.CodeOverloaded, RetryAfterMillis: uint32(b.retryAfter(n).Milliseconds()),
		Message: "overloaded: the node has no memory left for large messages",
	}
}

// Frame is the next frame of a client's stream, or the refusal of the request that it held.
type Frame struct {
	Data    []byte
	Claim   *Claim // for Data, if that is large; the caller must release it
	Refusal *kv.Response
	wait    time.Duration // how long its requests may wait to run
}

// ReserveWrite adds n bytes for one of the frame's requests to a claim, or returns a refusal. The
// client would have to upload a refused request again, so it waits for as long as that would take.
func (f Frame) ReserveWrite(ctx context.Context, c *Claim, n int) *kv.Response {
	if f.Claim == nil {
		return c.GrowOrRefuse(n)
	}
	defer f.Claim.Add(-n)
	return c.refusalOf(c.request(ctx, demand{claim: c, bytes: n}, f.wait), n)
}

// ReceiveFrame receives a frame on the stream that ctx belongs to.
func (c *Conn) ReceiveFrame(ctx context.Context) (r Frame, err error) {
	in, err := Next(ctx, kv.MaxFrameBytes)
	if err != nil {
		return r, err
	}
	if in.Size <= maxBatchFrame {
		r.Data = make([]byte, in.Size)
		return r, in.ReadFull(r.Data)
	}
	start := make([]byte, kv.LoneRequestBytes)
	if err := in.ReadFull(start); err != nil {
		return r, err
	}
	claim, favoured := c.Claim(Native), false
	if id, lone := kv.LoneRequestID(start); lone {
		if favoured, r.Refusal = claim.reserveUpload(in.Size); r.Refusal != nil {
			r.Refusal.ID = id
			return r, discard(in, in.Size-len(start))
		}
	} else if err := claim.Grow(ctx, in.Size); err != nil {
		return r, status.Error(codes.ResourceExhausted, err.Error())
	}
	data, began := allocate(in.Size), c.budget.now()
	claim.BeginTransfer()
	defer claim.EndTransfer()
	if err := in.ReadFull(data[copy(data, start):]); err != nil {
		claim.Release()
		return r, err
	}
	r = Frame{Data: data, Claim: claim, wait: maxWriteWait}
	if !favoured {
		r.wait = min(max(c.budget.now()-began, 1), maxWriteWait)
	}
	return r, nil
}

// reserveUpload is like GrowOrRefuse, but also refuses a request that could not run at present.
// Receiving it would only make garbage.
//
// A refusal keeps no place in a queue, so a stream of smaller writes would starve a huge one. One
// huge request at a time is therefore favoured: it is received regardless, and waits for its turn.
func (c *Claim) reserveUpload(n int) (favoured bool, refusal *kv.Response) {
	if favoured = c.takeFavour(n); !favoured {
		write := c.conn.Claim(Write)
		refusal = write.GrowOrRefuse(n)
		if write.Release(); refusal != nil {
			return false, refusal
		}
	}
	if refusal = c.GrowOrRefuse(n); refusal != nil {
		c.Release()
	}
	return favoured, refusal
}

// takeFavour makes the claim the favoured one until it is released, if no other is and n bytes
// are beyond the size classes of running writes.
func (c *Claim) takeFavour(n int) bool {
	b := c.conn.budget
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.favoured == nil && c.classOf(n) > highestCopiedClass {
		b.favoured = c
	}
	return b.favoured == c
}

func discard(in Incoming, n int) (err error) {
	buffer := make([]byte, discardBytes)
	for ; n > 0 && err == nil; n -= len(buffer) {
		err = in.ReadFull(buffer[:min(n, len(buffer))])
	}
	return err
}
