package etcd

import (
	"context"
	"io"
	"sync"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// watchWhile passes the events of some watches to visit until it returns false or an error. It also
// returns nil if the history that a watch needs is compacted, so the caller must read again.
func (l *lockService) watchWhile(
	ctx context.Context, visit func(*mvccpb.Event) (more bool, err error),
	watches ...*pb.WatchCreateRequest,
) error {
	memoryOf(ctx).idle() // the wait may be long
	w := &localWatch{pending: watches, visit: visit}
	w.ctx, w.cancel = context.WithCancel(ctx)
	defer w.cancel()
	err := l.s.Watch(w)
	w.mu.Lock()
	defer w.mu.Unlock()
	switch {
	case w.done:
		return w.err
	case ctx.Err() != nil:
		return endedError(ctx)
	}
	return err
}

// localWatch is a watch stream whose client is this process.
type localWatch struct {
	grpc.ServerStream // nil; Server.Watch needs only the methods below
	ctx               context.Context
	cancel            context.CancelFunc
	pending           []*pb.WatchCreateRequest
	visit             func(*mvccpb.Event) (more bool, err error)

	mu   sync.Mutex
	done bool
	err  error
}

// Context implements grpc.ServerStream.
func (w *localWatch) Context() context.Context { return w.ctx }

// Recv implements watchStream.
func (w *localWatch) Recv() (*pb.WatchRequest, error) {
	if len(w.pending) == 0 {
		return nil, io.EOF
	}
	next := &pb.WatchRequest_CreateRequest{CreateRequest: w.pending[0]}
	w.pending = w.pending[1:]
	return &pb.WatchRequest{RequestUnion: next}, nil
}

// Send implements watchStream.
func (w *localWatch) Send(r *pb.WatchResponse) error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, ev := range r.Events {
		if !w.done {
			more, err := w.visit(ev)
			w.done, w.err = !more || err != nil, err
		}
	}
	if r.Canceled && !w.done {
		if w.done = true; r.CancelReason == errDemoted.Error() {
			w.err = errDemoted
		} else if r.CompactRevision == 0 {
			w.err = status.Error(codes.Unknown, r.CancelReason)
		}
	}
	if w.done {
		w.cancel()
	}
	return nil
}
