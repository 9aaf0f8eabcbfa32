package server

import (
	"context"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/store"
	"github.com/flotilla-kv/flotilla/test/testport"
)

func TestOnlyInitFinishesAPartialBootstrap(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	// Simulate a crash after the ranges were persisted, but before the identity was.
	st, err := store.Open(store.Options{Dir: cfg.Data, Create: true, CacheBytes: 8 << 20})
	if err != nil {
		t.Fatal(err)
	}
	if err := ranges.Bootstrap(st, firstNode); err != nil {
		t.Fatal(err)
	}
	if err := st.Close(); err != nil {
		t.Fatal(err)
	}
	joining := cfg
	joining.Init, joining.Join = false, []string{"127.0.0.1:1"}
	_, err = New(joining)
	if err == nil || !strings.Contains(err.Error(), "start with --init to finish it") {
		t.Fatalf("joining after a partial bootstrap: %v", err)
	}
	s, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	m, err := s.boot(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	if m.node != firstNode || m.cluster == 0 || m.origin != originInitialised {
		t.Fatalf("booted as %+v", m)
	}
	again, err := s.boot(t.Context())
	if err != nil || again.cluster != m.cluster || again.origin != originRestarted {
		t.Fatalf("the second start with --init gave %+v, %v; want cluster %x", again, err, m.cluster)
	}
}

func TestMistypedDirectoryDoesNotBecomeANode(t *testing.T) {
	t.Parallel()
	cfg := testConfig(t)
	cfg.Init = false
	if _, err := New(cfg); err == nil || !strings.Contains(err.Error(), "no store found") {
		t.Fatalf("an empty directory without --init or --join: %v", err)
	}
	cfg.Join = []string{"127.0.0.1:1"}
	s, err := New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	if err := s.Close(); err != nil {
		t.Fatal(err)
	}
	cfg.Join = nil
	_, err = New(cfg)
	if err == nil || !strings.Contains(err.Error(), "belongs to no cluster yet") {
		t.Fatalf("a store without identity, started without flags: %v", err)
	}
}

// joinStub answers join requests with a fixed reply.
type joinStub struct {
	adminpb.UnimplementedControlServer
	reply *adminpb.JoinReply
	err   error
}

func (k joinStub) Join(context.Context, *adminpb.JoinRequest) (*adminpb.JoinReply, error) {
	return k.reply, k.err
}

func serveControl(t *testing.T, k adminpb.ControlServer) string {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	srv := rpc.NewServer()
	adminpb.RegisterControlServer(srv, k)
	go func() { _ = srv.Serve(ln) }()
	t.Cleanup(srv.Stop)
	return ln.Addr().String()
}

func TestInitDoesNotBootstrapIfAClusterMayExist(t *testing.T) {
	t.Parallel()
	refusing := serveControl(t, joinStub{err: status.Error(codes.Internal, "something")})
	nobody := testport.Draw(t, 1)[0]
	silent, err := net.Listen("tcp", "127.0.0.1:0") // accepts connections but never answers
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { silent.Close() })
	for name, c := range map[string]struct {
		join         string
		force, found bool
	}{
		"connection refused":         {nobody, false, false},
		"connection refused, forced": {nobody, true, true},
		"a node that is waiting to join": {serveControl(t, joinStub{
			err: status.Error(codes.NotFound, "waits itself"),
		}), false, true},
		"a member that knows no leader yet": {serveControl(t, joinStub{
			reply: &adminpb.JoinReply{ClusterId: 7},
		}), true, false},
		"a silent port":               {silent.Addr().String(), true, false},
		"another service on the port": {refusing, true, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg := testConfig(t)
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			cfg.Join, cfg.ForceInit = []string{c.join}, c.force
			cfg.Notice = func(string) { cancel() } // the node is waiting
			s, err := New(cfg)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			m, err := s.boot(ctx)
			if founded := err == nil && m.origin == originInitialised; founded != c.found {
				t.Fatalf("booted as %+v, %v; want bootstrapped %v", m, err, c.found)
			}
		})
	}
}

// timeStub answers time requests as a node of some cluster.
type timeStub struct {
	adminpb.UnimplementedControlServer
	cluster, node uint64
}

func (k timeStub) Time(_ context.Context, r *adminpb.TimeRequest) (*adminpb.TimeReply, error) {
	if r.GetClusterId() != k.cluster {
		return nil, otherCluster(k.cluster)
	}
	return &adminpb.TimeReply{ClusterId: k.cluster, NodeId: k.node}, nil
}

func TestANodeWithDataStartsDespiteForeignSeeds(t *testing.T) {
	t.Parallel()
	foreign, another := serveControl(t, timeStub{cluster: 9}), serveControl(t, timeStub{cluster: 8})
	friend := serveControl(t, timeStub{cluster: 7, node: 3})
	const silent = "127.0.0.1:1"
	for name, c := range map[string]struct {
		join    []string
		members uint64
		refused bool
	}{
		"a member and a foreign node":         {[]string{foreign, friend}, 1, false},
		"a silent address and a foreign node": {[]string{silent, foreign}, 1, false},
		"only foreign nodes, but known peers": {[]string{foreign, another}, 3, false},
		"only foreign nodes, and no peers":    {[]string{foreign, another}, 1, true},
		"one foreign node, and no peers":      {[]string{foreign}, 0, true},
		"nobody":                              {nil, 1, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cfg := testConfig(t)
			cfg.Init, cfg.Join = false, append(c.join, "127.0.0.1:2")
			s, err := New(cfg)
			if err != nil {
				t.Fatal(err)
			}
			defer s.Close()
			s.cfg.Join = c.join
			if err := s.store.Identity().Join(7, 2); err != nil {
				t.Fatal(err)
			}
			known := &adminpb.JoinReply{Nodes: membersUpTo(c.members)}
			if err := s.checkSeeds(t.Context(), known); (err != nil) != c.refused {
				t.Fatalf("refused with %v, want refused %v", err, c.refused)
			}
		})
	}
}
