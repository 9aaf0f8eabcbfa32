package client_test

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/flotilla-kv/flotilla/client"
)

// stallingConn blocks writes once stalled is set, until the test resumes them.
type stallingConn struct {
	net.Conn
	stalled *atomic.Bool
	resumed <-chan struct{}
}

func (c stallingConn) Write(b []byte) (int, error) {
	if c.stalled.Load() {
		<-c.resumed
	}
	return c.Conn.Write(b)
}

// A lone caller sends its own request, but must not wait for the stream's flow control.
func TestALoneCallEndsAtItsDeadlineOnAStalledStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s, resumed := startFake(t, 1), make(chan struct{})
		var stalled atomic.Bool
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			conn, err := s.pipes[addr].DialContext(ctx)
			return stallingConn{conn, &stalled, resumed}, err
		}
		c := open(t, s.Server, client.WithDialOptions(grpc.WithContextDialer(dial)))
		must[client.Version](t)(c.Put(t.Context(), []byte("k"), nil))
		stalled.Store(true)
		time.AfterFunc(time.Second, func() { close(resumed) })
		const timeout = 10 * time.Millisecond
		for range 8 {
			ctx, cancel := context.WithTimeout(t.Context(), timeout)
			began := time.Now()
			_, err := c.Put(ctx, []byte("k"), make([]byte, 200<<10))
			cancel()
			if took := time.Since(began); !errors.Is(err, context.DeadlineExceeded) || took != timeout {
				t.Errorf("the put ended after %v with %v", took, err)
			}
		}
		<-resumed
		must[client.Version](t)(c.Put(t.Context(), []byte("k"), nil))
	})
}
