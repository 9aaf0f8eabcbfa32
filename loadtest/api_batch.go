package loadtest

import (
	"context"
	"errors"
	"io"
	"runtime"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

const (
	// unansweredBatches is the number of batches per connection that have had no response yet.
	// Further calls wait, and share the next batch.
	unansweredBatches = 2
	// A batch is sent once it reaches either limit.
	maxCallsPerBatch, maxBytesPerBatch = 256, 256 << 10
)

// Field numbers of BatchRequest, BatchCall, BatchResponse and BatchResult.
const (
	batchCalls, callRead, callCommit       = 1, 1, 2
	batchResults, resultIndex, resultError = 1, 1, 4
)

// batcher sends concurrent reads and commits together, with the API's Batch call.
type batcher struct {
	queues []chan *batchCall // one per connection; a caller waits while its queue is full
	next   atomic.Uint64
	stop   context.CancelFunc
	group  sync.WaitGroup
}

// batchCall is one call. Its response and err are valid once done is closed.
type batchCall struct {
	encoded  []byte // a BatchCall
	response []byte
	err      error
	done     chan struct{}
}

func startBatcher(conns []*grpc.ClientConn) *batcher {
	ctx, stop := context.WithCancel(context.Background())
	b := &batcher{stop: stop}
	for _, conn := range conns {
		queue := make(chan *batchCall, maxCallsPerBatch)
		b.queues = append(b.queues, queue)
		for range unansweredBatches {
			b.group.Go(func() { b.sendAll(ctx, conn, queue) })
		}
	}
	return b
}

func (b *batcher) close() {
	b.stop()
	b.group.Wait()
}

// call is grpcPool.call for Read and Commit.
func (b *batcher) call(ctx context.Context, method string, request []byte) ([]byte, error) {
	var field protowire.Number = callRead
	if method == apipb.KV_Commit_FullMethodName {
		field = callCommit
	}
	c := &batchCall{done: make(chan struct{})}
	c.encoded = protowire.AppendBytes(protowire.AppendTag(nil, field, protowire.BytesType), request)
	select {
	case b.queues[b.next.Add(1)%uint64(len(b.queues))] <- c:
		select {
		case <-c.done:
			return c.response, c.err
		case <-ctx.Done():
		}
	case <-ctx.Done():
	}
	return nil, status.FromContextError(ctx.Err()).Err()
}

// sendAll sends the calls that are waiting, and again whenever its last batch has had a response.
func (b *batcher) sendAll(ctx context.Context, conn *grpc.ClientConn, queue chan *batchCall) {
	for {
		var c *batchCall
		select {
		case c = <-queue:
		case <-ctx.Done():
			return
		}
		runtime.Gosched() // lets the callers that were woken together join this batch
		var calls []*batchCall
		var request []byte
		for c != nil {
			request = protowire.AppendTag(request, batchCalls, protowire.BytesType)
			calls, request, c = append(calls, c), protowire.AppendBytes(request, c.encoded), nil
			if len(calls) < maxCallsPerBatch && len(request) < maxBytesPerBatch {
				select {
				case c = <-queue:
				default:
				}
			}
		}
		stream, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true},
			apipb.BatchKV_Batch_FullMethodName)
		if err == nil {
			_ = stream.SendMsg(&request) // RecvMsg reports a failure
			err = receiveResults(stream, calls)
		}
		b.group.Go(func() { finishBatch(stream, calls, err) })
	}
}

// finishBatch receives the remaining results, unless err is set, and fails the calls without one.
func finishBatch(stream grpc.ClientStream, calls []*batchCall, err error) {
	for err == nil {
		err = receiveResults(stream, calls)
	}
	if errors.Is(err, io.EOF) {
		err = status.Error(codes.Internal, "the batch ended without a result for this call")
	}
	for _, c := range calls {
		if c != nil {
			c.err = err
			close(c.done)
		}
	}
}

// receiveResults delivers the results of one message, and sets their calls to nil.
func receiveResults(stream grpc.ClientStream, calls []*batchCall) error {
	var message []byte
	if err := stream.RecvMsg(&message); err != nil {
		return err
	}
	return fields(message, func(number protowire.Number, _ uint64, result []byte) error {
		if number != batchResults {
			return nil
		}
		var index uint64
		var response []byte
		var failure error
		err := fields(result, func(number protowire.Number, x uint64, body []byte) error {
			switch number {
			case resultIndex:
				index = x
			case resultError:
				failure = callError(body)
			default:
				response = body
			}
			return nil
		})
		if err != nil || index >= uint64(len(calls)) || calls[index] == nil {
			return errors.Join(errors.New("the batch returned an invalid result"), err)
		}
		calls[index].response, calls[index].err = response, failure
		close(calls[index].done)
		calls[index] = nil
		return nil
	})
}

// callError converts an encoded Error to a gRPC status. It keeps the codes that this package tests.
func callError(encoded []byte) error {
	var e apipb.Error
	if err := proto.Unmarshal(encoded, &e); err != nil {
		return err
	}
	code := codes.Unknown
	switch e.Code {
	case apipb.Code_CONFLICT, apipb.Code_REQUEST_ABORTED:
		code = codes.Aborted
	case apipb.Code_UNAVAILABLE:
		code = codes.Unavailable
	}
	s, err := status.New(code, e.Message).WithDetails(&e)
	if err != nil {
		return err
	}
	return s.Err()
}
