package admin

import (
	"context"
	"errors"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/driver"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

// Default and maximum lifetime of an invitation.
const (
	defaultInvitation = time.Hour
	maxInvitation     = 7 * 24 * time.Hour
)

// ShowAccess returns the access list. Administrators see all permissions; other users see only
// their own.
func (a *Service) ShowAccess(
	ctx context.Context, r *adminpb.ShowAccessRequest,
) (*adminpb.ShowAccessReply, error) {
	list, err := a.accessAtDriver(ctx, showAccess,
		func(ctx context.Context, c adminpb.AccessClient) (*adminpb.ShowAccessReply, error) {
			return c.ShowAccess(ctx, r)
		})
	return a.visibleAccess(ctx, list.GetList(), err)
}

func showAccess(d *placement.Driver, _ time.Duration, reply func(*adminpb.ShowAccessReply, error)) {
	reply(&adminpb.ShowAccessReply{List: d.Access()}, nil)
}

// visibleAccess returns the part of an access list that the caller may see.
func (a *Service) visibleAccess(
	ctx context.Context, l *metapb.AccessList, err error,
) (*adminpb.ShowAccessReply, error) {
	if err != nil {
		return nil, driver.StatusError(err)
	}
	c, err := a.cfg.Auth.Authenticate(ctx)
	if err != nil {
		return nil, err
	}
	// A forwarding node needs the full list to enforce it, and redacts the reply itself.
	if !c.Node || !noderpc.IsForwarded(ctx) {
		l = access.Redact(l, c.User())
	}
	return &adminpb.ShowAccessReply{List: l, Caller: c.Name}, nil
}

// ChangeAccess changes user permissions.
func (a *Service) ChangeAccess(
	ctx context.Context, r *adminpb.ChangeAccessRequest,
) (*adminpb.ShowAccessReply, error) {
	if a.cfg.Auth.Identity == nil {
		return nil, status.Error(codes.FailedPrecondition, "a cluster without certificates cannot authenticate users, so it has no permissions: see docs/operate/security.md to enable TLS")
	}
	c, err := a.cfg.Auth.Authenticate(ctx)
	if err != nil {
		return nil, err
	}
	query := func() (*adminpb.ShowAccessReply, error) {
		return a.accessAtDriver(ctx, func(
			d *placement.Driver, _ time.Duration, reply func(*adminpb.ShowAccessReply, error),
		) {
			d.ChangeAccess(func(old *metapb.AccessList) (*metapb.AccessList, error) {
				if err := access.CheckVersion(r.GetChanges(), d.Version()); err != nil {
					return nil, err
				}
				return access.Change(old, c.User(), r.GetChanges(), time.Now().UnixMilli())
			}, func(l *metapb.AccessList, err error) {
				reply(&adminpb.ShowAccessReply{List: l}, accessError(err))
			})
		}, func(ctx context.Context, c adminpb.AccessClient) (*adminpb.ShowAccessReply, error) {
			return c.ChangeAccess(ctx, r)
		})
	}
	// The first change may have to wait until all nodes report that they support permissions.
	unavailable := func(err error) bool {
		return status.Code(driver.StatusError(err)) == codes.Unavailable
	}
	var reply *adminpb.ShowAccessReply
	err = a.retry(ctx, unavailable, func() (err error) {
		reply, err = query()
		return err
	})
	// A redacted list must never be enforced.
	if err == nil && access.Complete(reply.GetList()) {
		a.cfg.Node.ApplyAccess(reply.GetList())
	}
	return a.visibleAccess(ctx, reply.GetList(), err)
}

func accessError(err error) error {
	switch {
	case errors.Is(err, access.ErrDenied):
		return status.Error(codes.PermissionDenied,
			strings.TrimPrefix(err.Error(), access.ErrDenied.Error()+": "))
	case errors.Is(err, access.ErrInvalid):
		return status.Error(codes.FailedPrecondition, err.Error())
	}
	return driver.StatusError(err)
}

// accessAtDriver runs a query on the placement driver, forwarding it on behalf of the caller if
// necessary. The reply contains the full access list.
func (a *Service) accessAtDriver(
	ctx context.Context, query driver.Query[*adminpb.ShowAccessReply],
	remote func(context.Context, adminpb.AccessClient) (*adminpb.ShowAccessReply, error),
) (*adminpb.ShowAccessReply, error) {
	return driver.Route(ctx, a.cfg.Router, query, func(
		ctx context.Context, conn grpc.ClientConnInterface,
	) (*adminpb.ShowAccessReply, error) {
		return remote(a.cfg.Auth.OnBehalf(ctx), adminpb.NewAccessClient(conn))
	})
}

// Invite returns a join token for one new node. It requires the CA key on this node.
func (a *Service) Invite(
	_ context.Context, r *adminpb.InviteRequest,
) (*adminpb.InviteReply, error) {
	valid := time.Duration(r.GetValidSeconds()) * time.Second
	if valid == 0 {
		valid = defaultInvitation
	}
	if valid > maxInvitation {
		return nil, invalid("an invitation may be valid for at most %v, because anyone who has it can join as a node",
			maxInvitation)
	}
	by, err := a.cfg.Auth.CA()
	if err != nil {
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	token, expires, err := by.Invite(valid)
	if err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	return &adminpb.InviteReply{
		Token: token.String(), Address: a.cfg.Advertise, ExpiresMillis: expires.UnixMilli(),
	}, nil
}
