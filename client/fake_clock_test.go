package client_test

import (
	"context"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/internal/clienthook"
)

// pipeListener is an in-memory listener with a host:port address.
type pipeListener struct {
	*bufconn.Listener
	addr net.Addr
}

func (l pipeListener) Addr() net.Addr { return l.addr }

// fakeCluster uses no sockets, so it can run on the fake clock of testing/synctest. That clock
// stands still while any goroutine works, so no TTL or lock expires because the machine is slow.
type fakeCluster struct {
	*clienttest.Server
	pipes map[string]pipeListener
}

func startFake(t *testing.T, nodes int) fakeCluster {
	t.Helper()
	pipes := make(map[string]pipeListener)
	s, err := clienthook.NewTestCluster(nodes, func(string) (net.Listener, error) {
		addr := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: len(pipes) + 1}
		pipes[addr.String()] = pipeListener{bufconn.Listen(1 << 16), addr}
		return pipes[addr.String()], nil
	})
	if err != nil {
		t.Fatal(err)
	}
	f := fakeCluster{s.(*clienttest.Server), pipes}
	t.Cleanup(f.Close)
	return f
}

func (f fakeCluster) open(t *testing.T) *client.Client {
	t.Helper()
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		return f.pipes[addr].DialContext(ctx)
	}
	return open(t, f.Server, client.WithDialOptions(grpc.WithContextDialer(dial)))
}
