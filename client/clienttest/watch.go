package clienttest

import (
	"context"
	"errors"
	"io"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client/internal/model"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// watchService describes the watch stream.
func watchService() *grpc.ServiceDesc {
	return &grpc.ServiceDesc{
		ServiceName: "flotilla.Watch",
		HandlerType: (*any)(nil),
		Streams: []grpc.StreamDesc{{
			StreamName: "Stream", ServerStreams: true, ClientStreams: true,
			Handler: func(srv any, stream grpc.ServerStream) error {
				return srv.(*node).serveWatches(stream)
			},
		}},
	}
}

// notifyLocked wakes all watch streams after a change, which may have given a key an expiry.
func (s *Server) notifyLocked() {
	s.armSweepLocked()
	close(s.mu.changed)
	s.mu.changed = make(chan struct{})
}

// serveWatches serves the watch stream of one client.
func (n *node) serveWatches(s grpc.ServerStream) error {
	st := &stream{ServerStream: s, node: n, over: make(chan struct{})}
	defer close(st.over)
	if err := st.handshake(); err != nil {
		return err
	}
	n.server.mu.Lock()
	watches := n.server.mu.cluster.Watches(n.id)
	n.server.mu.Unlock()
	ctx, cancel := context.WithCancel(s.Context())
	var writer sync.WaitGroup
	defer writer.Wait()
	defer cancel()
	writer.Go(func() { st.sendChanges(ctx, watches) })
	for {
		f, err := receive(st)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return status.Error(codes.Canceled, err.Error())
		}
		n.server.mu.Lock()
		watches.Stamp(f.Stamp)
		for i := range f.Requests {
			watches.Handle(&f.Requests[i])
		}
		n.server.notifyLocked()
		n.server.mu.Unlock()
	}
}

// sendChanges sends pending watch events whenever the cluster changes.
func (st *stream) sendChanges(ctx context.Context, watches *model.Watches) {
	s := st.node.server
	for ctx.Err() == nil {
		s.mu.Lock()
		s.tickLocked()
		f := kv.Frame{Kind: kv.FrameResponses, Responses: watches.Fill()}
		changed, leaving := s.mu.changed, st.node.leaving
		s.mu.Unlock()
		if leaving {
			f.Kind = kv.FrameLeaving
		}
		if (len(f.Responses) > 0 || leaving) && st.send(&f) != nil || leaving {
			return
		}
		select {
		case <-changed:
		case <-ctx.Done():
		}
	}
}
