package server

import (
	"context"
	"fmt"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/test/testport"
	"github.com/flotilla-kv/flotilla/test/wait"
)

// staleDNS makes connections lead to the given nodes in turn, and then always to the last.
func staleDNS(nodes ...*testNode) grpc.DialOption {
	var dials atomic.Int32
	return grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
		to := nodes[min(int(dials.Add(1)), len(nodes))-1]
		return new(net.Dialer).DialContext(ctx, "tcp", to.cfg.Listen)
	})
}

// transportOf returns a second transport of a node, with another dialer.
func transportOf(t *testing.T, n *node, dial grpc.DialOption) *rpc.Transport {
	tr := rpc.NewTransport(rpc.Config{
		Self: n.self, Clock: n.clock, Hello: n.hello, Dial: []grpc.DialOption{dial},
		Resolve: func(ids.NodeID) (string, bool) { return "db:1", true },
		Pause:   func(ctx context.Context, _ time.Duration) { <-ctx.Done() },
	})
	t.Cleanup(func() { noErrors(t, tr.Run(t.Context())) }) // closes its connections
	return tr
}

func TestAConnectionToTheWrongNodeIsReplaced(t *testing.T) {
	t.Parallel()
	nodes, cfg := startCluster(t, 2), testConfig(t)
	right, member := nodes[0], nodes[1]
	cfg.Init, cfg.Join = false, testport.Draw(t, 1)
	foreign, waiting := startNode(t, nil), launch(t, cfg)
	statusOf := func(conn grpc.ClientConnInterface, err error) error {
		noErrors(t, err)
		_, err = adminpb.NewAdminClient(conn).Status(t.Context(), &adminpb.StatusRequest{LocalOnly: true})
		return err
	}
	t.Run("control calls", func(t *testing.T) {
		tr := transportOf(t, member.n, staleDNS(member, foreign, waiting, right))
		for range 3 {
			if err := statusOf(tr.Conn(1)); status.Code(err) != codes.Unavailable {
				t.Errorf("a call to the wrong node returned %v", err)
			}
		}
		noErrors(t, statusOf(tr.Conn(1)))
	})
	t.Run("forwarded streams", func(t *testing.T) {
		tr := transportOf(t, member.n, staleDNS(member, right))
		conn, err := tr.ConnForClients(1)
		noErrors(t, err)
		ctx := metadata.AppendToOutgoingContext(t.Context(), "flotilla-to", "1", "flotilla-via", "2")
		s, err := conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true}, "/flotilla.KV/Stream")
		noErrors(t, err)
		if err := s.RecvMsg(&framecodec.Raw{}); status.Code(err) != codes.Unavailable {
			t.Errorf("a stream to the wrong node ended with %v", err)
		}
		noErrors(t, statusOf(tr.ConnForClients(1)))
	})
	t.Run("client", func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
		defer cancel()
		c, err := client.Open(ctx, []string{right.cfg.Listen},
			client.WithDialOptions(staleDNS(waiting, member, foreign, right)))
		noErrors(t, err)
		defer c.Close()
		eventually(t, "the endpoint leads to n1", func(ctx context.Context) error {
			if _, err := c.Put(ctx, []byte("k"), nil); err != nil {
				return err
			}
			return c.Admin(ctx, func(ctx context.Context, a adminpb.AdminClient) error {
				s, err := a.Status(ctx, &adminpb.StatusRequest{LocalOnly: true})
				if err == nil && s.GetAnsweredBy() != 1 {
					err = fmt.Errorf("n%d answered", s.GetAnsweredBy())
				}
				return err
			})
		})
	})
}

func TestStaleDNSDoesNotRenameAMember(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	_, port, _ := net.SplitHostPort(testport.Draw(t, 1)[0])
	cfg.Join = []string{serveControl(t, timeStub{cluster: 7, node: 3}), "localhost:" + port}
	s, err := New(cfg)
	noErrors(t, err)
	defer s.Close()
	known := &adminpb.JoinReply{Nodes: membersUpTo(3)}
	known.Nodes[2].Address = cfg.Join[1]
	noErrors(t, s.store.Identity().Join(7, 2), s.checkSeeds(t.Context(), known))
	if got := known.Nodes[2].GetAddress(); got != cfg.Join[1] {
		t.Errorf("n3 has taken another node's address, %s", got)
	}
}
