package admin

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server/internal/driver"
)

// Finalize raises the cluster version to the newest, and returns once that is stored.
func (a *Service) Finalize(
	ctx context.Context, r *adminpb.FinalizeRequest,
) (*adminpb.FinalizeReply, error) {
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
