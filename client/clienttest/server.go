package clienttest

import (
	"context"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client/internal/model"
	"github.com/flotilla-kv/flotilla/internal/friend"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/framecodec"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// ClusterID is the ID of every cluster that this package starts.
const ClusterID = 0xc1e47e57

// Fate determines how a node treats a request; see [Server.Fates].
type Fate int

// The possible fates of a request.
const (
	Serve      Fate = iota // execute the request and respond
	Ignore                 // drop the request
	LoseAnswer             // execute the request, but drop the response
	CutBefore              // break the stream without executing the request
	CutAfter               // execute the request, then break the stream without responding
	Refuse                 // respond that the node is temporarily unavailable
)

// Server is an in-memory cluster.
type Server struct {
	//lint:ignore U1000 friend.Static uses its method
	serverFuncs

	listen  func(addr string) (net.Listener, error)
	running sync.WaitGroup
	skipped atomic.Int64 // the sum of Advance's durations; changed with mu held

	mu struct {
		sync.Mutex
		cluster *model.Cluster
		nodes   []*node
		fate    func(node int, r *kv.Request) Fate
		changed chan struct{} // closed on every change; see notifyLocked

		sessions map[uint64]*session
		resolver *time.Timer // nil while there are no locks
		sweeper  *time.Timer // nil while no key has an expiry
		closed   bool
	}
}

// node is a simulated node. It keeps its address across restarts.
type node struct {
	server *Server
	id     ids.NodeID
	addr   string
	grpc   *grpc.Server // nil while stopped

	streams map[*stream]bool // open streams
	leaving bool
}

// Start starts a cluster with the given number of nodes and a single range. The cluster stops when
// the test ends.
func Start(t testing.TB, nodes int) *Server {
	t.Helper()
	s, err := New(nodes)
	if err != nil {
		t.Fatalf("start in-memory cluster: %v", err)
	}
	t.Cleanup(s.Close)
	return s
}

// New is like [Start], for code that has no testing.TB, such as examples. The caller must call
// [Server.Close].
func New(nodes int) (*Server, error) { return internalFuncs{}.New(nodes, listen) }

// internalFuncs is friend.Static of Server.
type internalFuncs struct{}

type serverFuncs = friend.Functions[internalFuncs]

// New is [New] with a custom listener, which lets a test use a fake clock.
func (internalFuncs) New(
	nodes int, listen func(addr string) (net.Listener, error),
) (*Server, error) {
	s := &Server{listen: listen}
	s.mu.changed = make(chan struct{})
	s.mu.cluster = model.New(nodes)
	s.mu.cluster.AddSystemRange()
	s.mu.cluster.KeptAlive = s.keptAliveLocked
	s.mu.cluster.Oldest = oldestReadable
	for _, r := range s.mu.cluster.Ranges {
		r.Clock = s.present()
	}
	for i := range nodes {
		n := &node{server: s, id: ids.NodeID(i + 1), streams: make(map[*stream]bool)}
		s.mu.nodes = append(s.mu.nodes, n)
		if err := n.start("127.0.0.1:0"); err != nil {
			s.Close()
			return nil, err
		}
	}
	return s, nil
}

// oldestReadable is the lowest readable timestamp. It is far below every version.
const oldestReadable = 1 << 20

// Close stops all nodes and waits for their goroutines to exit.
func (s *Server) Close() {
	for i := range s.mu.nodes {
		s.Stop(i + 1)
	}
	s.running.Wait()
	s.stopTimers()
}

// Endpoints returns the addresses of all nodes.
func (s *Server) Endpoints() (all []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, n := range s.mu.nodes {
		all = append(all, n.addr)
	}
	return all
}

// Stop crashes node n, breaking its connections. Other nodes take over its ranges immediately,
// whereas a real election takes some time. While fewer than half of the nodes are running, no range
// has a leader and the cluster is unavailable.
func (s *Server) Stop(n int) {
	s.mu.Lock()
	g := s.mu.nodes[n-1].grpc
	s.mu.nodes[n-1].grpc = nil
	s.electLocked()
	s.mu.Unlock()
	if g != nil {
		g.Stop()
	}
}

// Leave shuts node n down gracefully, as a real node does: it transfers its leaderships and
// notifies its clients, which receive all outstanding responses before they close their streams.
func (s *Server) Leave(n int) {
	s.mu.Lock()
	at := s.mu.nodes[n-1]
	at.leaving = true
	s.electLocked()
	var open []*stream
	for st := range at.streams {
		open = append(open, st)
	}
	s.mu.Unlock()
	for _, st := range open {
		// errors are ignored: the stream is already closed
		_ = st.send(&kv.Frame{Kind: kv.FrameLeaving})
	}
	for _, st := range open {
		<-st.over
	}
	s.mu.Lock()
	g := at.grpc
	at.grpc = nil
	s.mu.Unlock()
	if g != nil {
		g.GracefulStop() // flushes all responses before closing the connections
	}
}

// runs reports whether the node is running and not shutting down.
func (n *node) runs() bool { return n.grpc != nil && !n.leaving }

// electLocked replaces each stopped leader with the next running node. If too few nodes are
// running, no range has a leader.
func (s *Server) electLocked() {
	defer s.notifyLocked()
	running, all := 0, len(s.mu.nodes)
	for _, n := range s.mu.nodes {
		if n.runs() {
			running++
		}
	}
	for _, r := range s.mu.cluster.Ranges {
		if 2*running < all || running == 0 {
			r.Leader = 0
			continue
		}
		at := max(int(r.Leader)-1, 0)
		for !s.mu.nodes[at].runs() {
			at = (at + 1) % all
		}
		r.Leader = s.mu.nodes[at].id
	}
}

// transferLocked makes node n the range's leader. It returns false if the node is not running or
// the range has no quorum.
func (s *Server) transferLocked(r *model.Range, n int) bool {
	if n < 1 || n > len(s.mu.nodes) || !s.mu.nodes[n-1].runs() || r.Leader == 0 {
		return false
	}
	r.Leader = ids.NodeID(n)
	s.notifyLocked()
	return true
}

// Restart restarts the stopped node n at its previous address.
func (s *Server) Restart(n int) error {
	return s.mu.nodes[n-1].start(s.mu.nodes[n-1].addr)
}

// Split splits the range that contains key, so that a new range begins at key.
func (s *Server) Split(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.cluster.Split(kv.UserKey(nil, []byte(key)))
	s.notifyLocked()
}

// Merge merges the range that contains key with its right neighbour, if it has one.
func (s *Server) Merge(key string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.cluster.Merge(kv.UserKey(nil, []byte(key)))
	s.notifyLocked()
}

// Transfer makes node n the leader of the range that contains key. It does nothing if the node is
// not running.
func (s *Server) Transfer(key string, n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.transferLocked(s.mu.cluster.Holder(kv.UserKey(nil, []byte(key))), n)
}

// ExpirePositions makes all watches end with client.ErrTooOld, as if their readers had fallen
// behind garbage collection. So does any watch that resumes from an earlier position.
func (s *Server) ExpirePositions() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.tickLocked()
	s.mu.cluster.ExpirePositions()
	s.notifyLocked()
}

// Fates installs a function that decides the fate of each subsequent request, given the number of
// the node that received it. Calls to the function are serialized, and it must not call the
// Server's methods. Pass nil to serve all requests normally.
func (s *Server) Fates(fate func(node int, r *kv.Request) Fate) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.mu.fate = fate
}

// Effects returns how many times each write was applied, by write ID.
func (s *Server) Effects() map[kv.Identity]int {
	s.mu.Lock()
	defer s.mu.Unlock()
	all := make(map[kv.Identity]int, len(s.mu.cluster.Applied))
	for id, n := range s.mu.cluster.Applied {
		all[id] = n
	}
	return all
}

func (n *node) start(addr string) error {
	listener, err := n.server.listen(addr)
	if err != nil {
		return fmt.Errorf("listen on %s: %w", addr, err)
	}
	g := grpc.NewServer(
		grpc.ForceServerCodecV2(framecodec.Codec{}), grpc.MaxRecvMsgSize(kv.MaxFrameBytes+64<<10),
	)
	g.RegisterService(streamService(), n)
	g.RegisterService(watchService(), n)
	adminpb.RegisterAdminServer(g, &admin{node: n})
	adminpb.RegisterClockServer(g, clock{server: n.server})
	n.server.mu.Lock()
	n.addr, n.grpc, n.leaving = listener.Addr().String(), g, false
	n.server.electLocked()
	n.server.mu.Unlock()
	n.server.running.Go(func() {
		_ = g.Serve(listener) // returns when the node is stopped
	})
	return nil
}

// listen retries briefly, because a port that was just closed may still be in use.
func listen(addr string) (l net.Listener, err error) {
	for range 50 {
		if l, err = net.Listen("tcp", addr); err == nil {
			return l, nil
		}
		time.Sleep(10 * time.Millisecond)
	}
	return nil, err
}

// admin implements a node's Admin service.
type admin struct {
	adminpb.UnimplementedAdminServer
	node *node
}

// Lookup returns range descriptors from the model.
func (a *admin) Lookup(
	_ context.Context, r *adminpb.LookupRequest,
) (*adminpb.LookupReply, error) {
	s := a.node.server
	s.mu.Lock()
	defer s.mu.Unlock()
	reply := s.mu.cluster.Lookup(r)
	for _, n := range s.mu.nodes {
		reply.Nodes = append(reply.Nodes, n.descriptor())
	}
	return reply, nil
}

// Status reports all nodes or, with LocalOnly, only this one.
func (a *admin) Status(
	ctx context.Context, r *adminpb.StatusRequest,
) (*adminpb.StatusReply, error) {
	s := a.node.server
	s.mu.Lock()
	defer s.mu.Unlock()
	// SetHeader fails only if the call has already ended.
	_ = grpc.SetHeader(ctx, metadata.Pairs("flotilla-stamp", fmt.Sprint(uint64(s.present()))))
	reply := &adminpb.StatusReply{
		ClusterId: ClusterID, AnsweredBy: uint64(a.node.id), Ready: true,
		Ranges: uint64(len(s.mu.cluster.Ranges)), ReplicationFactor: 3,
		Leaderless: uint64(s.leadersLocked(0)),
	}
	running := 0
	for _, n := range s.mu.nodes {
		if r.GetLocalOnly() && n != a.node {
			continue
		}
		if n.runs() {
			running++
		}
		reply.Nodes = append(reply.Nodes, &adminpb.NodeStatus{
			Node: n.descriptor(), Live: n.grpc != nil, Version: "in memory",
			Replicas: uint32(len(s.mu.cluster.Ranges)), Leaders: s.leadersLocked(n.id),
		})
	}
	reply.Tolerates = uint32(max(0, running-(len(s.mu.nodes)+1)/2))
	return reply, nil
}

// leadersLocked counts the ranges that node n leads, or the leaderless ranges if n is 0.
func (s *Server) leadersLocked(n ids.NodeID) (led uint32) {
	for _, r := range s.mu.cluster.Ranges {
		if r.Leader == n {
			led++
		}
	}
	return led
}

// ListRanges lists the ranges that overlap a span.
func (a *admin) ListRanges(
	ctx context.Context, r *adminpb.ListRangesRequest,
) (*adminpb.ListRangesReply, error) {
	start, end := r.GetStart(), r.GetEnd()
	if len(end) == 0 {
		end = []byte{kv.EndPrefix}
	}
	reply, err := a.Lookup(ctx, &adminpb.LookupRequest{Start: start, End: end})
	return &adminpb.ListRangesReply{Ranges: reply.GetRanges()}, err
}

// SplitRange splits a range. Unlike a real node, it requires a split key.
func (a *admin) SplitRange(
	_ context.Context, r *adminpb.SplitRangeRequest,
) (*adminpb.SplitRangeReply, error) {
	s := a.node.server
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(r.GetKey()) == 0 || !s.mu.cluster.Split(r.GetKey()) {
		return nil, status.Error(codes.FailedPrecondition, "a range cannot be split at its start")
	}
	right := s.mu.cluster.Holder(r.GetKey()).Desc
	for _, l := range s.mu.cluster.Ranges {
		if string(l.Desc.GetEnd()) == string(right.GetStart()) {
			return &adminpb.SplitRangeReply{Left: l.Desc, Right: right}, nil
		}
	}
	return nil, status.Error(codes.Internal, "left range not found after the split")
}

// TransferLeader transfers the leadership of a range.
func (a *admin) TransferLeader(
	_ context.Context, r *adminpb.TransferLeaderRequest,
) (*adminpb.TransferLeaderReply, error) {
	s := a.node.server
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, rg := range s.mu.cluster.Ranges {
		if rg.Desc.GetRangeId() == r.GetRangeId() {
			if !s.transferLocked(rg, int(r.GetToNode())) {
				return nil, status.Errorf(codes.FailedPrecondition, "n%d is not running, or the range has no quorum",
					r.GetToNode())
			}
			return &adminpb.TransferLeaderReply{LeaderNode: r.GetToNode()}, nil
		}
	}
	return nil, status.Errorf(codes.NotFound, "range %d does not exist", r.GetRangeId())
}
