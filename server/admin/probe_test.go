package admin

import (
	"context"
	"fmt"
	"net"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/internal/driver"
	"github.com/flotilla-kv/flotilla/server/members"
)

// fakeNode is a node whose admin service is connected to its peers' in memory.
type fakeNode struct {
	Node
	*Service
	awake   time.Duration
	leaders uint32
	version uint64
	cutFrom ids.NodeID // calls from this node time out
	// cluster, if set, is the response to cluster-wide status requests.
	cluster *adminpb.StatusReply
}

func (f *fakeNode) Awake() time.Duration { return f.awake }
func (f *fakeNode) Ready() bool          { return true }

func (f *fakeNode) LocalStatus(bool) *adminpb.StatusReply {
	self := statusOf(3).Nodes[f.self-1]
	self.AwakeSeconds, self.Leaders = f.awake.Seconds(), f.leaders
	return &adminpb.StatusReply{
		AnsweredBy: uint64(f.self), Nodes: []*adminpb.NodeStatus{self}, ClusterVersion: f.version,
	}
}

// fakeConn carries Status calls from one node to another.
type fakeConn struct {
	grpc.ClientConnInterface
	from ids.NodeID
	to   *fakeNode
}

func (c fakeConn) Invoke(ctx context.Context, _ string, in, out any, _ ...grpc.CallOption) (err error) {
	r, reply := in.(*adminpb.StatusRequest), c.to.cluster
	if c.to.cutFrom == c.from {
		<-ctx.Done()
		return status.FromContextError(ctx.Err()).Err()
	}
	if r.GetLocalOnly() {
		reply, err = c.to.Status(ctx, r)
	}
	proto.Merge(out.(proto.Message), reply)
	return err
}

type noSupport struct{}

func (noSupport) Status() []nodelease.Status { return nil }
func (noSupport) RequestNow()                {}

// withFakeCluster runs test on a fake clock, with three nodes that have been up for a long time.
func withFakeCluster(t *testing.T, test func(t *testing.T, n1, n2, n3 *fakeNode)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var known []*metapb.NodeDescriptor
		for _, s := range statusOf(3).GetNodes() {
			known = append(known, s.GetNode())
		}
		nodes := map[ids.NodeID]*fakeNode{1: {}, 2: {}, 3: {}}
		for id, f := range nodes {
			f.awake = time.Hour
			f.Service = New(Config{
				Node: f, Support: noSupport{}, Refusals: &members.Refusals{},
				Router: &driver.Router{
					Self: id, Registry: members.NewRegistry(id, known, nil, nil),
					Conn: func(to ids.NodeID) (grpc.ClientConnInterface, error) {
						return fakeConn{from: id, to: nodes[to]}, nil
					},
				},
			})
		}
		test(t, nodes[1], nodes[2], nodes[3])
	})
}

// Tools choose features by the version, and advise to finalize an upgrade if it is too low.
func TestAStatusHasTheClusterVersionWhileTheDriverStarts(t *testing.T) {
	withFakeCluster(t, func(t *testing.T, n1, n2, _ *fakeNode) {
		n1.version, n1.cfg.Router.SystemLeader = 7, func() ids.NodeID { return 2 }
		for drivers, want := range map[uint64]uint64{0: 7, 8: 8} {
			n2.cluster = &adminpb.StatusReply{ClusterVersion: drivers}
			reply, err := n1.Status(t.Context(), &adminpb.StatusRequest{})
			if err != nil || reply.GetClusterVersion() != want {
				t.Errorf("with a driver at %d: got %v, %v", drivers, reply, err)
			}
		}
	})
}

// silentN3 returns the status of a placement driver that receives no reports from n3.
func silentN3() (reply *adminpb.StatusReply, n3 *adminpb.NodeStatus) {
	reply = statusOf(3)
	reply.Nodes[2].Live, reply.Nodes[2].SilentSeconds = false, 20
	reply.Problems = []string{"n3 silent for 20s"}
	return reply, reply.Nodes[2]
}

// The driver counts the ranges of a silent node as leaderless. If a probe reaches the node, directly
// or through a peer, they are available.
func TestRangesOfANodeCutOffFromTheDriverAreNotLeaderless(t *testing.T) {
	withFakeCluster(t, func(t *testing.T, n1, _, n3 *fakeNode) {
		n1.leaders = 2
		for _, c := range []struct {
			cutFrom ids.NodeID
			leaders uint32
			want    string
		}{{0, 1, "is running and answers n"}, {0, 0, "is running and answers n"}, {1, 1, "is running and answers n2"}} {
			n3.cutFrom, n3.leaders = c.cutFrom, c.leaders
			reply, cut := silentN3()
			reply.Ranges, reply.Leaderless = 3, 1
			reply.Problems = append(reply.Problems, "r9 has no leader")
			setLeaderless(reply, n1.verify(t.Context(), reply, false))
			if reply.GetLeaderless() != uint64(1-c.leaders) || !cut.GetCutOff() || cut.GetLive() ||
				!strings.Contains(fmt.Sprint(reply.GetProblems()), "n3 (10.0.0.3:7001) "+c.want) {
				t.Errorf("%+v: %v", c, reply)
			}
		}
	})
}

func TestAStatusAfterARestartDoesNotBlameTheNetwork(t *testing.T) {
	withFakeCluster(t, func(t *testing.T, n1, n2, n3 *fakeNode) {
		n3.awake = time.Second
		for _, n := range []*fakeNode{n1, n2} {
			reply, s := silentN3()
			n.verify(t.Context(), reply, false)
			if got := reply.GetProblems(); !s.GetComingBack() || s.GetCutOff() || len(got) != 1 ||
				!strings.Contains(got[0], "is coming back") {
				t.Errorf("%v reports %q", n.self, got)
			}
		}
	})
}

func TestANodeThatCannotReachTheDriverReturnsAPeersStatus(t *testing.T) {
	withFakeCluster(t, func(t *testing.T, n1, n2, _ *fakeNode) {
		n1.cluster = statusOf(3)
		n1.cluster.Ranges = 2
		reply := n2.statusFromPeers(t.Context(), &adminpb.StatusRequest{})
		if reply.GetRanges() != 2 || len(reply.GetNodes()) != 3 ||
			!slices.Contains(reply.GetProblems(), "n2 cannot reach the placement driver, but n1 can") {
			t.Errorf("got %v", reply)
		}
		relayed := metadata.NewIncomingContext(t.Context(), metadata.Pairs(relayKey, "1"))
		if reply := n2.statusFromPeers(relayed, &adminpb.StatusRequest{}); reply != nil {
			t.Errorf("a forwarded request was forwarded again: %v", reply)
		}
	})
}

func TestAProbeOnANewConnectionVerifiesTheNodeID(t *testing.T) {
	t.Parallel()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	n3 := &fakeNode{}
	n3.Service = New(Config{Node: n3, Router: &driver.Router{Self: 3}})
	g := rpc.NewServer()
	adminpb.RegisterAdminServer(g, n3)
	go func() { _ = g.Serve(ln) }()
	defer g.Stop()
	// The call ignores the probe's deadline, so that the test does not race against it.
	noDeadline := grpc.WithUnaryInterceptor(func(_ context.Context, method string, in, out any,
		conn *grpc.ClientConn, invoke grpc.UnaryInvoker, opts ...grpc.CallOption,
	) error {
		return invoke(t.Context(), method, in, out, conn, opts...)
	})
	addr := ln.Addr().String()
	known := []*metapb.NodeDescriptor{{NodeId: 2, Address: addr}, {NodeId: 3, Address: addr}}
	n1 := New(Config{
		Router: &driver.Router{Self: 1, Registry: members.NewRegistry(1, known, nil, nil)},
		Dial:   func(addr string) (*grpc.ClientConn, error) { return rpc.Dial(addr, noDeadline) },
	})
	if n1.probeOnNewConn(t.Context(), 3) == nil {
		t.Error("n1 cannot reach n3")
	}
	if reply := n1.probeOnNewConn(t.Context(), 2); reply != nil {
		t.Errorf("n3 was mistaken for n2: %v", reply)
	}
}
