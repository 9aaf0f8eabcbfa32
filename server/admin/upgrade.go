package admin

import (
	"context"
	"fmt"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server/internal/driver"
)

// Finalize raises the cluster version to the newest, and returns once that is stored.
func (a *Service) Finalize(
	ctx context.Context, r *adminpb.FinalizeRequest,
) (*adminpb.FinalizeReply, error) {
	if err := a.checkAccessList(ctx); err != nil {
		return nil, err
	}
	local := func(d *placement.Driver, _ time.Duration, done func(*adminpb.FinalizeReply, error)) {
		done(d.Finalize())
	}
	remote := func(
		ctx context.Context, c grpc.ClientConnInterface,
	) (*adminpb.FinalizeReply, error) {
		return adminpb.NewUpgradeClient(c).Finalize(ctx, r)
	}
	return routeCall(ctx, a, local, remote)
}

// checkAccessList returns an error if the cluster is open, because finalizing would lock its users
// out. A list is never deleted, so the result holds until the version is raised.
func (a *Service) checkAccessList(ctx context.Context) error {
	if a.cfg.Auth.Identity == nil {
		return nil
	}
	// This node's copy may be a second behind a first grant.
	shown, err := routeCall(ctx, a, showAccess, func(
		ctx context.Context, c grpc.ClientConnInterface,
	) (*adminpb.ShowAccessReply, error) {
		return adminpb.NewAccessClient(c).ShowAccess(ctx, &adminpb.ShowAccessRequest{})
	})
	if err != nil || shown.GetList().GetVersion() > 0 {
		return err
	}
	users := "none"
	if all := a.allOpenUsers(ctx); len(all) > 0 {
		users = fmt.Sprintf("%q", all)
	}
	return status.Errorf(codes.FailedPrecondition, "cannot finalize the upgrade while the cluster has no access list, and every certificate has full access: create one with \"flotilla access grant USER admin --all --also USER...\", which locks out all other users; those who have connected since the nodes started are %s", users)
}

// allOpenUsers returns the OpenUsers of all nodes that respond.
func (a *Service) allOpenUsers(ctx context.Context) []string {
	peers := a.registry.Peers()
	replies := make([]*adminpb.OpenUsersReply, len(peers))
	var group errgroup.Group
	group.SetLimit(maxProbes)
	for i, peer := range peers {
		group.Go(func() error {
			ctx, cancel := context.WithTimeout(ctx, a.cfg.Router.Extend(probeTimeout))
			defer cancel()
			conn, err := a.cfg.Router.Conn(ids.NodeID(peer.GetNodeId()))
			if err == nil {
				request := &adminpb.OpenUsersRequest{}
				replies[i], err = adminpb.NewOpenAccessClient(conn).OpenUsers(ctx, request)
			}
			return err
		})
	}
	_ = group.Wait() // the command has checked that all nodes are live
	users := a.cfg.Auth.Guard.OpenUsers()
	for _, reply := range replies {
		users = append(users, reply.GetUsers()...)
	}
	slices.Sort(users)
	return slices.Compact(users)
}

// OpenUsers returns the users who have called this node while the cluster had no access list.
func (a *Service) OpenUsers(
	context.Context, *adminpb.OpenUsersRequest,
) (*adminpb.OpenUsersReply, error) {
	return &adminpb.OpenUsersReply{Users: a.cfg.Auth.Guard.OpenUsers()}, nil
}

// routeCall runs an idempotent call on the placement driver, and repeats it while that is not
// ready.
func routeCall[T any](
	ctx context.Context, a *Service, local driver.Query[T],
	remote func(context.Context, grpc.ClientConnInterface) (T, error),
) (reply T, err error) {
	unavailable := func(err error) bool { return status.Code(err) == codes.Unavailable }
	err = a.retry(ctx, unavailable, func() (err error) {
		reply, err = driver.Route(ctx, a.cfg.Router, local, remote)
		return driver.StatusError(err)
	})
	return reply, err
}
