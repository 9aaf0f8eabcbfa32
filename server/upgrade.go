package server

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// store.Open raises a directory to version.Oldest, and the node then raises its peers. A release
// without that version can neither open the directory again nor share the cluster. So before the
// conversion, the node checks that no member is running such a release. A member that is down does
// not count: it can be upgraded later, and during a full stop all are down.

var errOldPeer = errors.New("runs a release before 0.7.0, with which this one cannot share a cluster: stop all nodes and then start them with this release, or first upgrade them to 0.7.0, one at a time")

// checkUpgrade returns an error if opening the data directory would cut the node off from running
// members. It changes nothing in the directory.
func checkUpgrade(ctx context.Context, cfg Config) error {
	self, err := cfg.directory().Identity(cfg.Newest)
	if err != nil || self.ClusterID == 0 || self.Version >= version.Oldest {
		return nil // New reports a directory that it cannot open
	}
	in, err := store.Inspect(cfg.Data, cfg.StoreKeys)
	if err != nil {
		return nil // likewise, and a self-repair needs that error
	}
	known := &adminpb.JoinReply{}
	data, err := in.Local(registryRecord)
	if err := errors.Join(err, proto.Unmarshal(data, known), in.Close()); err != nil {
		return nil // likewise
	}
	s, err := openPorts(cfg)
	if err != nil {
		return err
	}
	defer s.closePorts()
	defer func() { _ = s.auth.Close() }() // only denied calls were audited
	// Nodes that are upgraded together must not wait for each other.
	stop, err := s.serveTemporarily(s.auth.NewServer(grpc.UnknownServiceHandler(
		func(any, grpc.ServerStream) error { return refusal.NoStore.Errorf("starting") })))
	if err != nil {
		return err
	}
	defer stop()
	resolveMembers(ctx, known, self.Node)
	if err := s.checkReleases(ctx, self.ClusterID, self.Node, known.GetNodes()); err != nil {
		return fmt.Errorf("data directory %q is unchanged, because %w", cfg.Data, err)
	}
	return nil
}

// checkReleases returns errOldPeer if another member is running a release without version.Oldest.
// It waits for those that may be.
func (s *Server) checkReleases(
	ctx context.Context, cluster uint64, self ids.NodeID, members []*metapb.NodeDescriptor,
) error {
	for ; ctx.Err() == nil; ctxtime.Sleep(ctx, joinEvery) {
		errs := make([]error, len(members))
		var wg sync.WaitGroup
		for i, m := range members {
			if ids.NodeID(m.GetNodeId()) != self {
				wg.Go(func() { errs[i] = s.checkRelease(ctx, cluster, m) })
			}
		}
		wg.Wait()
		var silent []string
		for i, m := range members {
			if errors.Is(errs[i], errOldPeer) {
				return fmt.Errorf("n%d (%s) %w", m.GetNodeId(), m.GetAddress(), errs[i])
			} else if errs[i] != nil {
				silent = append(silent, fmt.Sprintf("n%d (%v)", m.GetNodeId(), errs[i]))
			}
		}
		if len(silent) == 0 {
			break
		}
		s.notice.print("waiting: a member that last ran a release before 0.7.0 accepts connections but does not answer; stop or upgrade it, correct --certs, or close a proxy's port for it: " + strings.Join(silent, ", "))
	}
	return ctx.Err()
}

// checkRelease returns nil if a member is down or recent enough, errOldPeer if it is too old, and
// otherwise why it cannot tell yet.
func (s *Server) checkRelease(ctx context.Context, cluster uint64, m *metapb.NodeDescriptor) error {
	isOld := func(newest uint64) bool { return version.Cluster(newest) < version.Oldest }
	clock, err := s.checkCluster(ctx, m.GetAddress(), cluster, joinTimeout)
	if err == nil && isOld(clock.GetNewestVersion()) {
		// Releases up to 0.7.0 tell only in their status, once they have started.
		own, _ := callOnce(ctx, s, m.GetAddress(), joinTimeout,
			func(ctx context.Context, conn *grpc.ClientConn) (*adminpb.StatusReply, error) {
				request := &adminpb.StatusRequest{LocalOnly: true}
				return adminpb.NewAdminClient(conn).Status(ctx, request)
			})
		if nodes := own.GetNodes(); len(nodes) > 0 {
			m = nodes[0].GetNode()
		}
		if isOld(m.GetNewestVersion()) {
			return errOldPeer
		}
	}
	switch refusal.Of(err) {
	case refusal.NoStore, refusal.NotJoined, refusal.OtherCluster:
		return nil
	}
	if err != nil && isOld(m.GetNewestVersion()) &&
		s.cfg.Machine.probePort(ctx, m.GetAddress(), joinTimeout) == nil {
		return err // it is paused, is still opening its store, or has other TLS settings
	}
	return nil
}

// oldPeerMemory is how long a refused handshake counts. The peer retries far more often.
const oldPeerMemory = 10 * time.Second

// noteOldPeer records the handshake of a member whose release lacks this node's cluster version.
// Support and reports still pass between the two, so nothing else shows that they replicate
// nothing.
func (n *node) noteOldPeer(h *metapb.Hello) {
	if h.GetClusterId() == n.cluster {
		n.oldPeers.Store(ids.NodeID(h.GetNodeId()), time.Now())
	}
}
