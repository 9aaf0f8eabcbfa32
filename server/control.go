package server

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/driver"
	"github.com/flotilla-kv/flotilla/server/internal/idalloc"
)

// controlService serves the calls that nodes make to the placement driver. A node on which the
// driver is not active redirects to the leader of the system range.
type controlService struct {
	adminpb.UnimplementedControlServer
	n *node
}

// errNoSystemLeader is returned by a node that does not know where the driver is.
func errNoSystemLeader() error {
	return status.Error(codes.Unavailable, "the leader of the system range is not known yet")
}

// redirect returns the node to which a caller should be redirected after the local driver returned
// err. It returns an error if err is not driver.ErrNotDriver, or if no other node is known to run
// the driver.
func (c *controlService) redirect(err error) (ids.NodeID, error) {
	switch {
	case errors.Is(err, driver.ErrNotDriver):
		leader := c.n.systemLeader()
		if _, _, holds := c.n.table.Route([]byte{kv.SystemPrefix}); !holds {
			leader = c.n.registry.LastDriver()
		}
		if leader != 0 && leader != c.n.self {
			return leader, nil
		}
		return 0, errNoSystemLeader()
	default:
		return 0, controlError(err)
	}
}

// controlError converts err to a gRPC status: FailedPrecondition if a retry cannot succeed, and
// Unavailable otherwise. For a decommissioned caller, it attaches a detail that stateIn decodes.
func controlError(err error) error {
	if errors.Is(err, placement.ErrDecommissioned) {
		s, detailErr := status.New(codes.FailedPrecondition, err.Error()).WithDetails(
			&metapb.NodeReportReply{
				Standing: metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED.Enum(),
			})
		if detailErr == nil {
			return s.Err()
		}
	}
	for _, final := range []error{
		placement.ErrWrongCluster, placement.ErrOtherStore, placement.ErrUnknownNode,
		placement.ErrBadJoin, placement.ErrRefused, placement.ErrOldBinary,
	} {
		if errors.Is(err, final) {
			return status.Error(codes.FailedPrecondition, err.Error())
		}
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	return status.Error(codes.Unavailable, err.Error())
}

// Join registers a node, or redirects it to the placement driver.
func (c *controlService) Join(
	ctx context.Context, r *adminpb.JoinRequest,
) (*adminpb.JoinReply, error) {
	if err := c.n.checkCaller(r.GetNode(), r.GetBeginnings()); err != nil {
		return nil, err
	}
	reply, err := driver.Call(ctx, c.n.driver, func(
		d *placement.Driver, _ time.Duration, reply func(*adminpb.JoinReply, error),
	) {
		d.Join(r, reply)
	})
	if err == nil {
		return reply, nil
	}
	at, err := c.redirect(err)
	if status.Code(err) == codes.FailedPrecondition {
		return nil, err
	}
	// The caller is a member that cannot find the driver either. Both nodes may have changed
	// addresses (discovery.go).
	if r.GetClusterId() == c.n.cluster {
		c.n.updateAddresses(r.GetNode())
	}
	// Return the cluster ID even if there is no driver, so that the caller knows that a cluster
	// exists and does not bootstrap another.
	addr, _ := c.n.registry.Address(at)
	return &adminpb.JoinReply{
		ClusterId: c.n.cluster, RedirectNode: uint64(at), RedirectAddress: addr,
		Nodes: c.n.knownMembers(), FromNode: uint64(c.n.self), Beginnings: c.n.s.startPositions(),
	}, nil
}

// Report accepts a node's report, or redirects it to the placement driver.
func (c *controlService) Report(
	ctx context.Context, r *metapb.NodeReport,
) (*metapb.NodeReportReply, error) {
	if err := c.n.checkCaller(r.GetNode(), r.GetBeginnings()); err != nil {
		return nil, err
	}
	reply, err := c.n.reportHere(ctx, r)
	if err == nil {
		c.n.noteDecommissionedLeader(r, reply)
		return reply, nil
	}
	c.n.updateAddresses(r.GetNode())
	at, err := c.redirect(err)
	if err != nil {
		return nil, err
	}
	return &metapb.NodeReportReply{RedirectNode: uint64(at)}, nil
}

// AllocateRangeIDs allocates a block of range IDs, or redirects to the placement driver.
func (c *controlService) AllocateRangeIDs(
	ctx context.Context, r *adminpb.AllocateRangeIDsRequest,
) (*adminpb.AllocateRangeIDsReply, error) {
	reply, err := c.n.allocateHere(ctx, ids.NodeID(r.GetNodeId()), r.GetCount())
	if err == nil {
		return reply, nil
	}
	at, err := c.redirect(err)
	if err != nil {
		return nil, err
	}
	return &adminpb.AllocateRangeIDsReply{RedirectNode: uint64(at)}, nil
}

func (n *node) allocateHere(
	ctx context.Context, node ids.NodeID, count uint32,
) (*adminpb.AllocateRangeIDsReply, error) {
	return driver.Call(ctx, n.driver, func(
		d *placement.Driver, _ time.Duration, reply func(*adminpb.AllocateRangeIDsReply, error),
	) {
		d.AllocateIDs(node, count, func(first uint64, count uint32, err error) {
			system, _, _ := n.table.Route([]byte{kv.SystemPrefix})
			first += system.GetSettled() * idalloc.RecoveryGap
			reply(&adminpb.AllocateRangeIDsReply{First: first, Count: count}, err)
		})
	})
}

// allocateIDs fetches a block of range IDs for this node.
func (n *node) allocateIDs(ctx context.Context, count uint32) (uint64, uint32, error) {
	ctx, cancel := context.WithTimeout(ctx, n.router.Extend(reportTimeout))
	defer cancel()
	var reply *adminpb.AllocateRangeIDsReply
	_, err := n.router.Find(ctx, func(at ids.NodeID) (ids.NodeID, error) {
		var err error
		if at == n.self {
			reply, err = n.allocateHere(ctx, n.self, count)
			return 0, err
		}
		control, _, err := n.transport.Control(at)
		if err != nil {
			return 0, err
		}
		reply, err = control.AllocateRangeIDs(ctx, &adminpb.AllocateRangeIDsRequest{
			NodeId: uint64(n.self), Count: count,
		})
		return ids.NodeID(reply.GetRedirectNode()), err
	})
	return reply.GetFirst(), reply.GetCount(), err
}
