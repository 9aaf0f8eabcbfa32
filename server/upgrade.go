package server

import (
	"context"
	"fmt"
	"strings"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/store"
)

// store.Open raises a directory to version.Oldest, and the node then raises its peers. A release
// without that version can neither open the directory again nor share the cluster. So before the
// conversion, the node checks that no member is running such a release. A member that is down does
// not count: it can be upgraded later, and during a full stop all are down.

// checkUpgrade returns an error if opening the data directory would cut the node off from running
// members. It changes nothing in the directory.
//
// The node's ports stay closed meanwhile, so that nodes that start together see each other as down.
func checkUpgrade(ctx context.Context, cfg Config) error {
	self, err := cfg.directory().Identity(cfg.Newest)
	if err != nil || self.ClusterID == 0 || self.Version >= version.Oldest {
		return nil // New reports a directory that it cannot open
	}
	known, err := storedRegistry(cfg)
	if err != nil {
		return nil // likewise, and a self-repair needs that error
	}
	s, err := newServer(cfg)
	if err != nil {
		return err
	}
	defer func() { _ = s.auth.Close() }() // nothing was audited
	resolveMembers(ctx, known, self.Node)
	err = s.checkReleases(ctx, self.ClusterID, uint64(self.Node), known.GetNodes())
	if err != nil {
		return fmt.Errorf("data directory %q is unchanged, because %w", cfg.Data, err)
	}
	return nil
}

// storedRegistry is like loadRegistry, for a store that is not open.
func storedRegistry(cfg Config) (*adminpb.JoinReply, error) {
	in, err := store.Inspect(cfg.Data, cfg.StoreKeys)
	if err != nil {
		return nil, err
	}
	defer func() { _ = in.Close() }() // read-only
	data, err := in.Local(registryRecord)
	if err != nil {
		return nil, err
	}
	known := &adminpb.JoinReply{}
	return known, proto.Unmarshal(data, known)
}

// checkReleases returns an error if another member is running a release without version.Oldest.
func (s *Server) checkReleases(
	ctx context.Context, cluster, self uint64, members []*metapb.NodeDescriptor,
) error {
	states := make([]peerRelease, len(members))
	for {
		var wg sync.WaitGroup
		for i, m := range members {
			if m.GetNodeId() != self && states[i] == releaseUnknown {
				wg.Go(func() { states[i] = s.queryRelease(ctx, cluster, m) })
			}
		}
		wg.Wait()
		nodes := map[peerRelease][]uint64{}
		for i, m := range members {
			if m.GetNodeId() != self {
				nodes[states[i]] = append(nodes[states[i]], m.GetNodeId())
			}
		}
		release := strings.TrimPrefix(version.Oldest.OldestRelease(), "v")
		switch old, silent := nodes[releaseTooOld], nodes[releaseUnknown]; {
		case ctx.Err() != nil:
			return ctx.Err()
		case len(old) > 0:
			return fmt.Errorf("this release cannot share a cluster with one before %s, which is running on %s: stop all nodes and then start them with this release, or first upgrade them to %[1]s, one at a time", release, humanize.Nodes(old, ", "))
		case len(silent) == 0:
			return nil
		default:
			s.notice.print(fmt.Sprintf("waiting: a release before %s may still be running on %s, which accepts connections but does not answer: stop all nodes of such a release", release, humanize.Nodes(silent, ", ")))
		}
		ctxtime.Sleep(ctx, joinEvery)
	}
}

// peerRelease is what a node knows about the release that a member is running.
type peerRelease int

const (
	releaseUnknown peerRelease = iota
	releaseTooOld
	releaseAccepted // it is recent enough, or the member is down
)

// queryRelease asks a member for its release. If its process gives none, the release that was last
// recorded for it counts.
func (s *Server) queryRelease(
	ctx context.Context, cluster uint64, m *metapb.NodeDescriptor,
) peerRelease {
	supports := func(newest uint64) peerRelease {
		if version.Cluster(newest) < version.Oldest {
			return releaseTooOld
		}
		return releaseAccepted
	}
	recorded := supports(m.GetNewestVersion())
	clock, err := s.checkCluster(ctx, m.GetAddress(), cluster, joinTimeout)
	switch {
	case status.Code(err) == codes.DeadlineExceeded && recorded == releaseTooOld &&
		s.cfg.Machine.probePort(ctx, m.GetAddress(), joinTimeout) == nil:
		return releaseUnknown // it is paused, or upgraded and still opening its store
	case err != nil || clock.GetClusterId() != cluster:
		return releaseAccepted
	case clock.GetNewestVersion() != 0:
		return supports(clock.GetNewestVersion())
	}
	// Releases up to 0.7.0 tell only in their status, once they have started.
	own, err := callOnce(ctx, s, m.GetAddress(), joinTimeout,
		func(ctx context.Context, conn *grpc.ClientConn) (*adminpb.StatusReply, error) {
			return adminpb.NewAdminClient(conn).Status(ctx, &adminpb.StatusRequest{LocalOnly: true})
		})
	if err != nil || len(own.GetNodes()) == 0 {
		return recorded
	}
	return supports(own.GetNodes()[0].GetNode().GetNewestVersion())
}
