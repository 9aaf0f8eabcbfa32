package loadtest

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/mem"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
)

// grpcPool sends encoded gRPC requests over several connections in turn.
type grpcPool struct {
	conns   []*grpc.ClientConn // immutable
	next    atomic.Uint64
	batcher *batcher // nil unless calls are batched
}

const maxMessage = 64 << 20

// open opens count connections, at least one per endpoint, and waits until s has answered a get.
func (p *grpcPool) open(
	ctx context.Context, name string, endpoints []string, count int, s Store,
) error {
	if len(endpoints) == 0 {
		return fmt.Errorf("open %s: no endpoint given", name)
	}
	for i := range max(count, len(endpoints)) {
		address := strings.TrimPrefix(endpoints[i%len(endpoints)], "http://")
		c, err := grpc.NewClient("passthrough:///"+address,
			grpc.WithTransportCredentials(insecure.NewCredentials()),
			grpc.WithDisableRetry(),
			grpc.WithDefaultCallOptions(grpc.ForceCodecV2(rawCodec{}),
				grpc.MaxCallRecvMsgSize(maxMessage), grpc.MaxCallSendMsgSize(maxMessage)))
		if err != nil {
			return errors.Join(fmt.Errorf("open %s at %s: %w", name, address, err), p.Close())
		}
		p.conns = append(p.conns, c)
	}
	if _, err := s.Get(ctx, []byte("probe")); err != nil {
		return errors.Join(fmt.Errorf("open %s at %s: %w", name,
			strings.Join(endpoints, ","), err), p.Close())
	}
	return nil
}

func (p *grpcPool) call(ctx context.Context, method string, request []byte) ([]byte, error) {
	if p.batcher != nil {
		return p.batcher.call(ctx, method, request)
	}
	var response []byte
	err := p.conn().Invoke(ctx, method, &request, &response)
	return response, err
}

// conn returns each connection in turn.
func (p *grpcPool) conn() *grpc.ClientConn { return p.conns[p.next.Add(1)%uint64(len(p.conns))] }

// countRows sends a request, and returns how often a field occurs in the response.
func (p *grpcPool) countRows(
	ctx context.Context, method string, request []byte, field protowire.Number,
) (rows int, err error) {
	response, err := p.call(ctx, method, request)
	if err != nil {
		return 0, err
	}
	for len(response) > 0 {
		number, _, n := protowire.ConsumeField(response)
		if n < 0 {
			return rows, fmt.Errorf("decode the response: %w", protowire.ParseError(n))
		}
		if number == field {
			rows++
		}
		response = response[n:]
	}
	return rows, nil
}

// ErrorKind returns the name of the gRPC status code.
func (p *grpcPool) ErrorKind(err error) string {
	switch code := status.Code(err); code {
	case codes.DeadlineExceeded:
		return "timeout"
	case codes.Unavailable:
		return "unavailable"
	default:
		return strings.ToLower(code.String())
	}
}

// Close closes the connections.
func (p *grpcPool) Close() error {
	if p.batcher != nil {
		p.batcher.close()
	}
	var errs []error
	for _, c := range p.conns {
		errs = append(errs, c.Close())
	}
	return errors.Join(errs...)
}

// rawCodec passes bytes through: messages are *[]byte.
type rawCodec struct{}

// Marshal returns the bytes without copying. Every call has its own buffer, so gRPC may retain it.
func (rawCodec) Marshal(v any) (mem.BufferSlice, error) {
	b, ok := v.(*[]byte)
	if !ok {
		return nil, fmt.Errorf("encode: message has type %T, expected *[]byte", v)
	}
	return mem.BufferSlice{mem.SliceBuffer(*b)}, nil
}

// Unmarshal copies the bytes.
func (rawCodec) Unmarshal(data mem.BufferSlice, v any) error {
	b, ok := v.(*[]byte)
	if !ok {
		return fmt.Errorf("decode: message has type %T, expected *[]byte", v)
	}
	*b = data.Materialize()
	return nil
}

// Name returns the codec name. It is part of the content type, and etcd accepts only "proto".
func (rawCodec) Name() string { return "proto" }
