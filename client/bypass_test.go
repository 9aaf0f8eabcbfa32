package client_test

import (
	"context"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// slowStream blocks each large message, and so everything behind it, until pass is closed.
type slowStream struct {
	grpc.ClientStream
	pass <-chan struct{}
}

func (s slowStream) SendMsg(m any) error {
	if raw, ok := m.(*framecodec.Raw); ok && len(raw.Data) > 1<<20 {
		select {
		case <-s.pass:
		case <-s.Context().Done():
		}
	}
	return s.ClientStream.SendMsg(m)
}

func TestHeartbeatsOvertakeALargeRequest(t *testing.T) {
	t.Parallel()
	s := clienttest.Start(t, 1)
	s.Split("m")
	heartbeat := make(chan struct{})
	arrived := sync.OnceFunc(func() { close(heartbeat) })
	s.Fates(func(_ int, r *kv.Request) clienttest.Fate {
		if r.Verb == kv.VerbHeartbeat {
			arrived()
		}
		return clienttest.Serve
	})
	c := open(t, s, client.WithDialOptions(grpc.WithChainStreamInterceptor(func(
		ctx context.Context, d *grpc.StreamDesc, conn *grpc.ClientConn, method string,
		next grpc.Streamer, opts ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := next(ctx, d, conn, method, opts...)
		return slowStream{stream, heartbeat}, err
	})))
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	if err := c.Txn(ctx, func(tx *client.Tx) error {
		tx.Put([]byte("a"), make([]byte, 3<<20))
		tx.Put([]byte("z"), make([]byte, 3<<20))
		return nil
	}); err != nil {
		t.Error(err)
	}
}
