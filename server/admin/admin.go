// Package admin implements the gRPC services that administrators and their tools call: Admin,
// Access, Copies and Backups. Package auth authorizes each call before it arrives here (authz.go).
//
// Any node accepts any call. It forwards the call, at most once, to the placement driver or the
// range leader if necessary. A newly elected driver first gets time to learn about all ranges, so
// that "not found" never means "not known yet".
//
//   - status.go: cluster status, also when the placement driver is unreachable
//   - probe.go, liveness.go: correction of the driver's view by probing the nodes
//   - ranges.go: lookup, inspection and splitting of ranges
//   - applied.go, probe_from.go: what package rollout needs to know about other nodes
//   - placement.go: membership states, operators and placement rules
//   - quotas.go: the usage and quotas of prefixes
//   - access.go: user permissions and invitations for new nodes
//   - backups.go: the records of backups and unfinished restores
//   - recover.go: loss-of-quorum recovery, as planned by package recovery
//   - recover_cluster.go: the Recovery service, which does so for all ranges at once
package admin

import (
	"context"
	"log/slog"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/auth"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
	"github.com/flotilla-kv/flotilla/server/internal/driver"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
	"github.com/flotilla-kv/flotilla/server/members"
)

// Node is the part of the local node that the services need.
type Node interface {
	// LocalStatus returns what the node knows about itself.
	LocalStatus(withSupport bool) *adminpb.StatusReply
	// Ready reports whether the node has registered with the placement driver.
	Ready() bool
	// Awake returns how long the process has run without being paused.
	Awake() time.Duration
	// ApplyAccess enforces and persists an access list if it is newer than the current one.
	ApplyAccess(*metapb.AccessList)
	// CheckSplitBrain inspects a member list that is about to be returned to the caller in ctx.
	CheckSplitBrain(ctx context.Context, list *adminpb.NodesReply)
}

// Support is the part of nodelease.Table that shows which peers are alive.
type Support interface {
	Status() []nodelease.Status
	RequestNow()
}

// Config configures a Service.
type Config struct {
	Node      Node
	Advertise string // the node's address
	Table     *ranges.Table
	Router    *driver.Router // also provides the node ID, the registry and connections
	Auth      *auth.Manager
	Support   Support
	Refusals  *members.Refusals
	Dial      func(addr string) (*grpc.ClientConn, error) // opens a new connection to a node
	Wall      func() int64                                // cluster time in Unix milliseconds
	Logger    *slog.Logger
	Alarms    *alarm.Set
	Now       func() time.Time // the clock that limits retries; the default is time.Now
	// Damaged, if set, describes a node that is down and waiting to repair itself. It returns ""
	// for any other node.
	Damaged func(ids.NodeID) string
	// AcceptedBy reports whether a peer has accepted this process in a handshake.
	AcceptedBy func(ids.NodeID) bool
	// RecoverClock, if set, moves the clock to the present before a recovery. known is a timestamp
	// that the lost nodes have issued, or 0.
	RecoverClock func(ctx context.Context, known hlc.Timestamp) error
}

// Service implements the admin services of one node. It is safe for concurrent use.
type Service struct {
	adminpb.UnimplementedAdminServer
	adminpb.UnimplementedAccessServer
	adminpb.UnimplementedCopiesServer
	adminpb.UnimplementedBackupsServer
	adminpb.UnimplementedUpgradeServer
	adminpb.UnimplementedOpenAccessServer
	adminpb.UnimplementedQuotasServer
	adminpb.UnimplementedRevocationsServer

	cfg      Config
	self     ids.NodeID
	table    *ranges.Table
	registry *members.Registry

	lookups lookupCache
	late    lateNodes
}

// New returns the admin services of a node.
func New(cfg Config) *Service {
	if cfg.Now == nil {
		cfg.Now = time.Now
	}
	return &Service{
		cfg: cfg, self: cfg.Router.Self, table: cfg.Table, registry: cfg.Router.Registry,
	}
}

// Register adds the services to a gRPC server.
func (a *Service) Register(g grpc.ServiceRegistrar) {
	adminpb.RegisterAdminServer(g, a)
	adminpb.RegisterRolloutServer(g, rolloutService{table: a.table})
	adminpb.RegisterMarksServer(g, marksService{table: a.table, acceptedBy: a.cfg.AcceptedBy})
	adminpb.RegisterCampaignsServer(g, campaignsService{table: a.table})
	adminpb.RegisterRecoveryServer(g, newRecoveryService(a))
	adminpb.RegisterAccessServer(g, a)
	adminpb.RegisterCopiesServer(g, a)
	adminpb.RegisterBackupsServer(g, a)
	adminpb.RegisterUpgradeServer(g, a)
	adminpb.RegisterOpenAccessServer(g, a)
	adminpb.RegisterQuotasServer(g, a)
	adminpb.RegisterRevocationsServer(g, a)
}

// oneReply is the capacity of a channel for a single reply, so that the sender never blocks.
const oneReply = 1

// callTimeout limits a call that first waits for the driver. It is shorter than the client's
// per-endpoint timeout.
const callTimeout = 3500 * time.Millisecond

// client returns an Admin client for another node.
func (a *Service) client(at ids.NodeID) (adminpb.AdminClient, error) {
	conn, err := a.cfg.Router.Conn(at)
	if err != nil {
		return nil, err
	}
	return adminpb.NewAdminClient(conn), nil
}

// fromDriver runs query on the local driver, or calls remote on the node where the driver is
// active.
func fromDriver[T any](
	ctx context.Context, a *Service, query driver.Query[T],
	remote func(context.Context, adminpb.AdminClient) (T, error),
) (T, error) {
	return driver.Route(ctx, a.cfg.Router, query,
		func(ctx context.Context, conn grpc.ClientConnInterface) (T, error) {
			return remote(ctx, adminpb.NewAdminClient(conn))
		})
}

// How long a call waits for the driver to learn about the cluster, and how often it polls.
const (
	driverWait   = 2 * time.Second
	pollInterval = 100 * time.Millisecond
)

// notFoundGrace is how long NotFound is retried, in case the range or node was just created. A new
// range must elect a leader and report to the driver, which usually takes 100 ms, but longer under
// load.
const notFoundGrace = 2 * time.Second

// retryNotFound repeats a query for up to notFoundGrace while it returns NotFound. For example, the
// caller may have the ID of a new range from the reply to a split.
func retryNotFound[T any](ctx context.Context, query func() (T, error)) (T, error) {
	reply, err := query()
	end := time.Now().Add(notFoundGrace)
	for status.Code(driver.StatusError(err)) == codes.NotFound && !noderpc.IsForwarded(ctx) {
		if ctx.Err() != nil || !time.Now().Before(end) {
			break
		}
		ctxtime.Sleep(ctx, pollInterval)
		// Keep the previous result if the driver is unavailable now.
		if again, other := query(); status.Code(driver.StatusError(other)) != codes.Unavailable {
			reply, err = again, other
		}
	}
	return reply, err
}

// retry repeats try while its error is transient, for at most driverWait. A forwarded
// request is tried only once, because the node that forwarded it does the retrying.
func (a *Service) retry(ctx context.Context, transient func(error) bool, try func() error) error {
	err := try()
	for end := a.cfg.Now().Add(driverWait); transient(err); err = try() {
		if noderpc.IsForwarded(ctx) || ctx.Err() != nil || !a.cfg.Now().Before(end) {
			break
		}
		ctxtime.Sleep(ctx, pollInterval)
	}
	return err
}

// awaitDriver waits up to driverWait for the driver to learn about all ranges, so that the next
// request gets a complete answer. The returned context limits both the wait and that request. A
// forwarded call has already waited.
func (a *Service) awaitDriver(ctx context.Context) (context.Context, context.CancelFunc) {
	timeout := share(ctx, driverWait, 2)
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	if !noderpc.IsForwarded(ctx) {
		_, _ = a.awaitDriverStatus(ctx, &adminpb.StatusRequest{}, timeout)
	}
	return ctx, cancel
}

// callShare is like share, for a call to another node, whose distance it allows for. That never
// takes more than half of the remaining time.
func (a *Service) callShare(ctx context.Context, limit, steps time.Duration) time.Duration {
	return share(ctx, a.cfg.Router.Extend(share(ctx, limit, steps)), min(steps, 2))
}

// RoundTrip returns the longest round trip to another node.
func (a *Service) RoundTrip() time.Duration { return a.cfg.Router.Distance() }

// share returns the timeout for one of several steps of a request: the caller's remaining time
// divided by steps, capped at limit. This leaves time to send at least a partial reply.
func share(ctx context.Context, limit, steps time.Duration) time.Duration {
	if end, bounded := ctx.Deadline(); bounded {
		return max(0, min(limit, time.Until(end)/steps))
	}
	return limit
}
