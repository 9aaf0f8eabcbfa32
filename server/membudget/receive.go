package membudget

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net/http"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
)

// MinWindow is the smallest flow-control window that gRPC supports.
const MinWindow = 64 << 10

// CallWindow returns the flow-control window for a port whose requests wait. gRPC buffers that much
// of each, and widens the window once the rest is read, which costs a larger request a round trip.
func (b *Budget) CallWindow() int32 {
	const uploads, minWindow, maxWindow = 512, 128 << 10, 2 << 20
	return int32(min(max(b.limit()/uploads, minWindow), maxWindow))
}

// ReadBuffer returns the size of the read buffer that each connection to such a port keeps. TLS has
// a buffer of its own, so a large one above it would save no system calls.
func ReadBuffer(secure bool) int {
	if secure {
		return 2 << 10
	}
	return 32 << 10
}

// WriteBuffer is the size of the buffer that such a connection borrows while it writes, which is
// gRPC's default. All connections with watches may do so at once, to report progress.
const WriteBuffer = 32 << 10

// ErrBodyTooLarge means that a request exceeds the limit of its protocol.
var ErrBodyTooLarge = errors.New("the request is too large")

// transportStream is the stream below grpc.ServerStream. gRPC has no hook between the length of a
// message and its body, so messages are read here. These methods are not part of gRPC's API. If an
// upgrade removes them, every call fails, and so do the tests.
type transportStream interface {
	ReadMessageHeader(into []byte) error // fills a slice of any length
	RecvCompress() string
}

// Incoming is a gRPC message of which only the length has been read.
type Incoming struct {
	Size       int
	stream     transportStream
	compressed bool
	limit      int
}

// Next waits for the next message of a gRPC call, which may have up to limit bytes. Like RecvMsg,
// it returns io.EOF after the last. The interceptors of the stream do not see the message.
func Next(ctx context.Context, limit int) (Incoming, error) {
	stream, ok := grpc.ServerTransportStreamFromContext(ctx).(transportStream)
	if !ok {
		return Incoming{}, status.Error(codes.Internal, "this version of gRPC cannot read a message in parts: build the node with the version in its go.mod")
	}
	var header [5]byte
	if err := stream.ReadMessageHeader(header[:]); err != nil {
		return Incoming{}, err
	}
	in := Incoming{int(binary.BigEndian.Uint32(header[1:])), stream, header[0] != 0, limit}
	switch {
	case in.Size > limit: // clients match gRPC's text
		return in, status.Errorf(codes.ResourceExhausted, "grpc: received message larger than max (%d vs. %d)", in.Size, limit)
	case in.compressed && stream.RecvCompress() != "gzip":
		return in, status.Error(codes.Internal, "grpc: compressed flag set with identity or empty encoding")
	}
	return in, nil
}

// ReadFull reads the next part of the message.
func (in Incoming) ReadFull(into []byte) error {
	if len(into) == 0 {
		return nil
	}
	err := in.stream.ReadMessageHeader(into)
	if errors.Is(err, io.EOF) {
		return io.ErrUnexpectedEOF
	}
	return err
}

// Receive adds the message to a claim, and then reads it.
func (in Incoming) Receive(ctx context.Context, c *Claim) ([]byte, error) {
	data, err := in.receive(ctx, c)
	if err != nil {
		return nil, err
	}
	return data, c.BeginExecution(ctx)
}

func (in Incoming) receive(ctx context.Context, c *Claim) ([]byte, error) {
	// Under net/http, gRPC reads only 32 KiB ahead. The rest of a request that waits would hold the
	// window of its whole connection.
	mayWait := in.Size <= Small || ctx.Value(http.ServerContextKey) == nil
	if err := c.growForUpload(ctx, in.Size, mayWait); err != nil {
		return nil, err
	}
	data := allocate(in.Size)
	if in.Size > Small {
		c.BeginTransfer()
	}
	err := in.ReadFull(data)
	c.EndTransfer()
	if err != nil || !in.compressed {
		return data, err
	}
	r, err := gzip.NewReader(bytes.NewReader(data))
	if err != nil {
		return nil, status.Errorf(codes.Internal, "grpc: failed to decompress the received message: %v", err)
	}
	data, err = c.readAll(ctx, r, -1, in.limit, true)
	if errors.Is(err, ErrBodyTooLarge) {
		err = status.Errorf(codes.ResourceExhausted, "grpc: message after decompression larger than max (%d)", in.limit)
	}
	return data, err
}

// ReceiveOnly is like Receive, for a call that must have no further message.
func (in Incoming) ReceiveOnly(ctx context.Context, c *Claim) ([]byte, error) {
	data, err := in.receive(ctx, c)
	if err != nil {
		return nil, err
	}
	if len(data) > Small {
		c.BeginTransfer()
	}
	_, err = Next(ctx, in.limit)
	c.EndTransfer()
	switch {
	case err == nil:
		return nil, status.Error(codes.Internal, "cardinality violation: received multiple request messages for non-client-streaming RPC")
	case errors.Is(err, io.EOF):
		return data, c.BeginExecution(ctx)
	}
	return nil, err
}

// growForUpload adds n bytes for a request. It limits how many wait, since each fills its window.
func (c *Claim) growForUpload(ctx context.Context, n int, mayWait bool) error {
	if b := c.conn.budget; n > Small {
		buffered := min(int64(n), int64(b.CallWindow()))
		mayWait = b.uploads.Add(buffered) <= int64(b.limit()) && mayWait
		defer b.uploads.Add(-buffered)
	}
	if !mayWait {
		return c.TryGrow(n)
	}
	return c.Grow(ctx, n)
}

// ReadBody adds the body of a request to the claim, and then reads it.
func (c *Claim) ReadBody(ctx context.Context, r *http.Request, limit int) ([]byte, error) {
	if r.ContentLength > int64(limit) {
		return nil, ErrBodyTooLarge
	}
	// The requests of an HTTP/2 connection share a window, so one that waits would block the rest.
	body, err := c.readAll(ctx, r.Body, int(r.ContentLength), limit, r.ProtoMajor == 1)
	if err == nil {
		return body, c.BeginExecution(ctx)
	}
	if errors.Is(err, ErrOverloaded) && r.ProtoMajor == 1 && r.Header.Get("Expect") == "" {
		c.Set(0)
		// Many clients do not look for a response until they have sent the whole body.
		_, _ = io.CopyN(io.Discard, r.Body, int64(limit))
	}
	return body, err
}

// readAll reads r to its end. If its size is unknown (-1), the buffer and the claim keep doubling.
func (c *Claim) readAll(
	ctx context.Context, r io.Reader, size, limit int, mayWait bool,
) (data []byte, err error) {
	defer c.EndTransfer()
	if size < 0 {
		size = bytes.MinRead
	}
	for err == nil && len(data) <= limit {
		if len(data) == cap(data) {
			c.EndTransfer()
			capacity := min(max(size, 2*len(data)), limit) + 1 // one more byte finds the end
			if err := c.growForUpload(ctx, capacity-len(data), mayWait); err != nil {
				return nil, err
			}
			data = append(allocate(capacity)[:0], data...)
			if capacity > Small {
				c.BeginTransfer()
			}
		}
		var n int
		n, err = r.Read(data[len(data):cap(data)])
		data = data[:len(data)+n]
	}
	switch {
	case len(data) > limit:
		return nil, ErrBodyTooLarge
	case errors.Is(err, io.EOF):
		return data, nil
	}
	return nil, err
}

// CountFields returns the number of fields and list elements at the top of a protobuf message.
func CountFields(data []byte) (fields int) {
	for ; len(data) > 0; fields++ {
		_, _, n := protowire.ConsumeField(data)
		if n < 0 {
			break // decoding reports it
		}
		data = data[n:]
	}
	return fields
}

// GrowForElements adds what a request with n elements needs to be decoded and run.
func (c *Claim) GrowForElements(ctx context.Context, n int) error {
	if n*ElementBytes <= Small {
		return nil
	}
	c.EndExecution()
	if err := c.Grow(ctx, n*ElementBytes); err != nil {
		return err
	}
	return c.BeginExecution(ctx)
}
