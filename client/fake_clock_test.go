package client_test

import (
	"context"
	"net"
	"os"
	"syscall"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/test/bufconn"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/client/clienttest"
	"github.com/flotilla-kv/flotilla/internal/friend"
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
	s, err := friend.Static[clienttest.Server]().New(nodes, func(at string) (net.Listener, error) {
		addr := pipes[at].addr // of a node that restarts
		if addr == nil {
			addr = &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: len(pipes) + 1}
		}
		pipes[addr.String()] = pipeListener{bufconn.Listen(1 << 16), addr}
		return pipes[addr.String()], nil
	})
	if err != nil {
		t.Fatal(err)
	}
	f := fakeCluster{s, pipes}
	t.Cleanup(f.Close)
	return f
}

// hangs returns an endpoint that accepts connections but never responds.
func (f fakeCluster) hangs(t *testing.T) string {
	addr := &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: len(f.pipes) + 1}
	l := pipeListener{bufconn.Listen(1 << 16), addr}
	f.pipes[addr.String()] = l
	go func() {
		for {
			if _, err := l.Accept(); err != nil {
				return
			}
		}
	}()
	t.Cleanup(func() { _ = l.Close() })
	return addr.String()
}

// dialer connects to the cluster's endpoints. All other addresses refuse connections.
func (f fakeCluster) dialer() client.Option {
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		if l, ok := f.pipes[addr]; ok {
			return l.DialContext(ctx)
		}
		refused := os.NewSyscallError("connect", syscall.ECONNREFUSED)
		return nil, &net.OpError{Op: "dial", Net: "tcp", Err: refused}
	}
	return client.WithDialOptions(grpc.WithContextDialer(dial))
}

func (f fakeCluster) open(t *testing.T) *client.Client {
	t.Helper()
	return open(t, f.Server, f.dialer())
}
