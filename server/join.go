package server

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/netdial"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

// Timing of join attempts and of progress messages. See callOnce for what the timeouts cover.
const (
	joinTimeout = 2 * time.Second
	joinEvery   = 500 * time.Millisecond
	noticeEvery = 5 * time.Second
	// seedCheckTimeout limits how long a restart waits for the --join addresses.
	seedCheckTimeout = 500 * time.Millisecond
	// These limit how long a node waits for a process at its former address.
	busyOriginalAttempts = 6
	busyOriginalTimeout  = 1500 * time.Millisecond
	// resolveTimeout limits how long a restart waits for DNS.
	resolveTimeout = 20 * time.Second
	// maxRedirects limits the redirects that one round follows.
	maxRedirects = 8
)

// join retries until the cluster accepts the node. Meanwhile, the gRPC port reports that the node
// is waiting to join.
func (s *Server) join(ctx context.Context) (*bootInfo, error) {
	stop, err := s.serveWaiting()
	if err != nil {
		return nil, err
	}
	defer stop()
	for {
		r, err := s.trySeeds(ctx)
		if err != nil || r.reply != nil {
			return s.joined(ctx, r.reply, err)
		}
		s.notice.print("waiting: this node has not joined a cluster yet; tried " + strings.Join(r.tried, ", "))
		ctxtime.Sleep(ctx, joinEvery)
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
	}
}

// resolveMembers waits for slow DNS. The checks at a restart wait only briefly for the other
// members, and would take them all for dead.
func resolveMembers(ctx context.Context, known *adminpb.JoinReply, self ids.NodeID) {
	var addrs []string
	for _, n := range known.GetNodes() {
		if ids.NodeID(n.GetNodeId()) != self {
			addrs = append(addrs, n.GetAddress())
		}
	}
	ctx, cancel := context.WithTimeout(ctx, resolveTimeout)
	defer cancel()
	netdial.Prefetch(ctx, addrs)
}

// checkSeeds contacts the --join addresses once before a restarted node serves.
//
// If a member of its own cluster answers, that address replaces the recorded one, which is stale if
// all nodes have moved. A recorded name that --join still lists stays, because it is more likely
// that DNS is stale. If that node has really moved, it announces its address (discovery.go).
//
// A node of another cluster may mean that --data or --join is wrong. It may also be an unrelated
// node at a former member's address, for example one with an empty disk. So the node refuses to
// start only if it has no recorded peers and every address belongs to another cluster. A silent
// address proves nothing, because its node may be down.
func (s *Server) checkSeeds(ctx context.Context, known *adminpb.JoinReply) error {
	addrs := s.otherSeeds()
	rec := s.store.Identity().Record()
	replies, errs := make([]*adminpb.TimeReply, len(addrs)), make([]error, len(addrs))
	var wg sync.WaitGroup
	for i, addr := range addrs {
		wg.Go(func() {
			replies[i], errs[i] = s.checkCluster(ctx, addr, rec.ClusterID, seedCheckTimeout)
		})
	}
	wg.Wait()
	var strangers []string
	for i, err := range errs {
		if status.Code(err) == codes.FailedPrecondition {
			strangers = append(strangers, fmt.Sprintf("%s is a node of another cluster (%s)",
				addrs[i], status.Convert(err).Message()))
		}
		for _, n := range known.GetNodes() {
			_, notIP := netip.ParseAddrPort(n.GetAddress())
			stays := notIP != nil && slices.Contains(addrs, n.GetAddress())
			id := n.GetNodeId()
			if id == replies[i].GetNodeId() && id != uint64(rec.Node) && !stays {
				n.Address = addrs[i]
			}
		}
	}
	if len(strangers) == 0 {
		return nil
	}
	why := fmt.Errorf("data directory %q belongs to %v of cluster %016x: %s: set --data to a directory of that cluster, or correct --join", s.cfg.Data, rec.Node, rec.ClusterID,
		strings.Join(strangers, ", "))
	alone := len(known.GetNodes()) <= 1 && len(strangers) == len(addrs)
	if alone && !(s.cfg.Init && s.untouched()) {
		// An unused new cluster does not fail here: it is discarded in favor of the older one
		// (bootstrap.go).
		return why
	}
	s.cfg.Logger.Warn("a --join address belongs to a different cluster; staying in this node's existing cluster", "reason", why)
	return nil
}

// checkCluster asks a node whether it belongs to a cluster, and for its ID. It uses the Time call,
// which every node answers without a leader.
func (s *Server) checkCluster(
	ctx context.Context, addr string, cluster uint64, timeout time.Duration,
) (*adminpb.TimeReply, error) {
	a, err := s.requestTime(ctx, addr, timeout, &adminpb.TimeRequest{ClusterId: cluster})
	return a.TimeReply, err
}

// checkDuplicate returns an error if another process is running as this node, on a copy of the data
// directory. Both would have the same identity, vote twice, and receive each other's messages. It
// checks the node's recorded address and its new one, which may be a name that resolves elsewhere.
//
// The process that starts second is rejected. A copy that starts while the original is down
// replaces the original once the peers have recorded its incarnation.
func (s *Server) checkDuplicate(ctx context.Context, m *bootInfo) error {
	addrs := []string{s.advertise}
	for _, n := range m.known.GetNodes() {
		if n.GetNodeId() == uint64(m.node) && n.GetAddress() != s.advertise && n.GetAddress() != "" {
			addrs = append(addrs, n.GetAddress())
		}
	}
	self := s.store.Identity().Record()
	twins := make([]bool, len(addrs))
	var wg sync.WaitGroup
	for i, addr := range addrs {
		wg.Go(func() {
			r, err := s.checkCluster(ctx, addr, m.cluster, seedCheckTimeout)
			// A former address that accepts connections may have a busy original. The new address
			// proves nothing that way, because a proxy in front of this node would accept them too.
			for range busyOriginalAttempts {
				if status.Code(err) != codes.DeadlineExceeded || addr == s.advertise ||
					s.cfg.Machine.probePort(ctx, addr, seedCheckTimeout) != nil {
					break
				}
				s.cfg.Logger.Info("waiting for the process at this node's former address", "address", addr)
				r, err = s.checkCluster(ctx, addr, m.cluster, busyOriginalTimeout)
			}
			twins[i] = err == nil && r.GetClusterId() == m.cluster &&
				r.GetNodeId() == uint64(self.Node) && r.GetNonce() != self.Nonce
		})
	}
	wg.Wait()
	if i := slices.Index(twins, true); i >= 0 {
		return fmt.Errorf("data directory %q is a copy: %v of cluster %016x is running at %s: remove the copy, or stop the other process; to add a node, start with an empty directory and --join",
			s.cfg.Data, m.node, m.cluster, addrs[i])
	}
	return nil
}

// joinRound is the result of one join attempt at each address.
type joinRound struct {
	reply   *adminpb.JoinReply       // nil if no node accepted the join
	tried   []string                 // user-facing description of each failure
	unsure  bool                     // some address may still belong to a cluster
	refused bool                     // some address refused the connection
	members []*metapb.NodeDescriptor // member lists returned by nodes that do not run the driver
	gone    bool                     // the cluster has decommissioned this node
}

// trySeeds runs one round of join attempts with the --join addresses. An error means that the
// cluster has rejected the node, and is final.
func (s *Server) trySeeds(ctx context.Context) (joinRound, error) {
	return s.tryJoin(ctx, s.cfg.Join)
}

// tryJoin sends one join request to each address other than the node's own, and follows redirects.
func (s *Server) tryJoin(ctx context.Context, addrs []string) (joinRound, error) {
	var r joinRound
	own := s.ownAddresses()
	addrs = slices.DeleteFunc(slices.Clone(addrs), func(a string) bool {
		return slices.Contains(own, a)
	})
	limit := len(addrs) + maxRedirects
	for i := 0; i < len(addrs) && i < limit; i++ {
		reply, err := s.requestJoin(ctx, addrs[i])
		if s.isOwn(reply.GetClusterId()) && reply.GetNodeId() == 0 &&
			s.checkRollback(ids.NodeID(reply.GetFromNode()), reply.GetBeginnings()) == nil {
			r.members = append(r.members, reply.GetNodes()...)
		}
		next := reply.GetRedirectAddress()
		switch {
		case err == nil && reply.GetNodeId() != 0 && reply.GetClusterId() != 0:
			r.reply = reply
			return r, nil
		case err == nil && next != "" && !slices.Contains(addrs, next) && !slices.Contains(own, next):
			r.unsure = true
			r.tried = append(r.tried, fmt.Sprintf("%s (redirects to %s)", addrs[i], next))
			addrs = append(addrs, next)
		case err == nil:
			r.unsure = true
			r.tried = append(r.tried, addrs[i]+" (has no leader for the system range yet)")
		case status.Code(err) == codes.FailedPrecondition:
			// The rejection is final.
			r.gone = stateIn(err) == metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED
			return r, fmt.Errorf("join via %s: %s", addrs[i], status.Convert(err).Message())
		default:
			switch {
			case status.Code(err) == codes.NotFound: // that node is also waiting to join
			case s.cfg.Machine.connectionRefused(ctx, addrs[i]):
				r.refused = true
			default:
				r.unsure = true
			}
			r.tried = append(r.tried, fmt.Sprintf("%s (%s)", addrs[i], noderpc.ErrorText(err)))
		}
	}
	return r, ctx.Err()
}

// isOwn reports whether this node is a member of the given cluster.
func (s *Server) isOwn(cluster uint64) bool {
	return cluster != 0 && cluster == s.store.Identity().Record().ClusterID
}

// connectionRefused reports whether the host at addr is up, but nothing listens on the port.
func (m Machine) connectionRefused(ctx context.Context, addr string) bool {
	return errors.Is(m.probePort(ctx, addr, joinTimeout), syscall.ECONNREFUSED)
}

// probePort returns nil if addr accepts a TCP connection in time.
func (m Machine) probePort(ctx context.Context, addr string, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := m.dial(ctx, addr)
	if err == nil {
		_ = conn.Close()
	}
	return err
}

func (s *Server) requestJoin(ctx context.Context, addr string) (*adminpb.JoinReply, error) {
	rec := s.store.Identity().Record()
	request := &adminpb.JoinRequest{
		// Send the expected cluster ID, so that a different cluster rejects the node before
		// registering it.
		Node: s.descriptor(rec.Node), ClusterId: cmp.Or(rec.ClusterID, s.cfg.Cluster),
		Beginnings: s.startPositions(),
		// A repaired node replaces one that was just as plain; see repair.Record.StoreKeyID.
		AllowUnencrypted: s.cfg.AllowUnencrypted || s.repair.MustJoin(),
	}
	return callOnce(ctx, s, addr, joinTimeout,
		func(ctx context.Context, conn *grpc.ClientConn) (*adminpb.JoinReply, error) {
			return adminpb.NewControlClient(conn).Join(ctx, request)
		})
}

// notices prints what a node is waiting for. It prints a message when it changes, and repeats it
// every noticeEvery.
type notices struct {
	out  func(string)
	last string
	at   time.Time
}

// print prints line, unless the same line was printed within noticeEvery. It is not safe for
// concurrent use.
func (n *notices) print(line string) {
	if line == n.last && time.Since(n.at) < noticeEvery {
		return
	}
	n.last, n.at = line, time.Now()
	n.out(line)
}
