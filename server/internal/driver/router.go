package driver

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/refusal"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
	"github.com/flotilla-kv/flotilla/server/members"
)

const (
	// TryTimeout limits a call to a node that may be hung while the driver is active elsewhere.
	TryTimeout = time.Second
	// maxDriverTries limits the nodes that one search for the driver calls.
	maxDriverTries = 8
)

// Router finds the node on which the placement driver is active. It is safe for concurrent use.
type Router struct {
	Self     ids.NodeID
	Local    *Runner
	Registry *members.Registry
	// SystemLeader returns the leader of the system range, or 0 if it is unknown.
	SystemLeader func() ids.NodeID
	// Conn returns the control connection to another node.
	Conn func(ids.NodeID) (grpc.ClientConnInterface, error)
	// RoundTrip returns the longest round trip to another node. If it is nil, that is 0.
	RoundTrip func() time.Duration
}

// Distance returns the longest round trip to another node.
func (r *Router) Distance() time.Duration {
	if r.RoundTrip == nil {
		return 0
	}
	return r.RoundTrip()
}

// Extend adapts a timeout for short links to the distance between the nodes. It adds the three
// round trips that a call waits for if its connection has to be established first.
func (r *Router) Extend(timeout time.Duration) time.Duration { return timeout + 3*r.Distance() }

// errNoDriver means that no candidate answered as the placement driver.
var errNoDriver = errors.New("cannot reach the placement driver")

// Find calls query for each candidate, most likely first, until one responds without an error or a
// redirect. If none does, tried describes each attempt.
func (r *Router) Find(
	ctx context.Context, query func(at ids.NodeID) (redirect ids.NodeID, err error),
) (tried []string, err error) {
	nodes := r.Registry.DriverCandidates(r.SystemLeader())
	if len(nodes) == 0 {
		nodes = []ids.NodeID{r.Self} // the first node, before it has registered
	}
	for i := 0; i < len(nodes) && i < maxDriverTries; i++ {
		at := nodes[i]
		redirect, err := query(at)
		if err == nil && redirect == 0 {
			r.Registry.RecordDriver(at)
			return nil, nil
		}
		r.Registry.RecordFailure(at, at != r.Self && status.Code(err) == codes.DeadlineExceeded)
		if isFinal(err) {
			return nil, err
		}
		addr, _ := r.Registry.Address(at)
		switch {
		case err != nil:
			tried = append(tried, fmt.Sprintf("%v %s (%s)", at, addr, noderpc.ErrorText(err)))
		default:
			tried = append(tried, fmt.Sprintf("%v %s (redirects to %v)", at, addr, redirect))
			if !slices.Contains(nodes, redirect) {
				nodes = slices.Insert(nodes, i+1, redirect)
			}
		}
		if ctx.Err() != nil {
			break
		}
	}
	return tried, fmt.Errorf("%w: tried %s", errNoDriver, strings.Join(tried, ", "))
}

// Route runs query on the local driver, or calls remote on the node where the driver is active. An
// incoming call that was already forwarded is only tried locally.
func Route[T any](
	ctx context.Context, r *Router, query Query[T],
	remote func(context.Context, grpc.ClientConnInterface) (T, error),
) (T, error) {
	var answer T
	ctx, cancel := context.WithTimeout(ctx, noderpc.Timeout)
	defer cancel()
	if noderpc.IsForwarded(ctx) {
		return Call(ctx, r.Local, query)
	}
	_, err := r.Find(ctx, func(at ids.NodeID) (ids.NodeID, error) {
		var err error
		if at == r.Self {
			answer, err = Call(ctx, r.Local, query)
			return 0, StatusError(err)
		}
		conn, err := r.Conn(at)
		if err != nil {
			return 0, err
		}
		trying, cancel := r.tryContext(ctx, at)
		defer cancel()
		answer, err = remote(noderpc.Forward(trying), conn)
		return 0, err
	})
	return answer, err
}

// tryContext sets a short timeout for a call to one candidate, unless that node has just responded
// as the driver. Moving on to the next candidate cannot execute a request twice: a hung node that
// resumes skips cancelled requests, and the system range, which has another leader by then, rejects
// its writes.
func (r *Router) tryContext(
	ctx context.Context, at ids.NodeID,
) (context.Context, context.CancelFunc) {
	if r.Registry.IsRecentDriver(at) {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, r.Extend(TryTimeout))
}

// StatusError converts a driver error to a gRPC status: NotFound for an unknown range or node,
// FailedPrecondition for a rejected request, Aborted for a concurrent change, and Unavailable for
// anything that can be retried. It returns nil for nil.
func StatusError(err error) error {
	if err == nil {
		return nil
	}
	if _, ok := status.FromError(err); ok {
		return err
	}
	for _, unknown := range []error{placement.ErrUnknownRange, placement.ErrUnknownNode} {
		if errors.Is(err, unknown) {
			return status.Error(codes.NotFound, err.Error())
		}
	}
	if errors.Is(err, placement.ErrChanged) {
		return status.Error(codes.Aborted, err.Error())
	}
	if errors.Is(err, placement.ErrRefusedBriefly) {
		return refusal.Brief.Errorf("%v", err)
	}
	if errors.Is(err, placement.ErrRefused) {
		return status.Error(codes.FailedPrecondition, err.Error())
	}
	return status.Error(codes.Unavailable, err.Error())
}

// isFinal reports whether err is the driver's decision, so that trying other nodes is pointless.
// NotFound from a node that has lost its directory and is waiting to join is not final.
func isFinal(err error) bool {
	switch status.Code(err) {
	case codes.FailedPrecondition, codes.InvalidArgument, codes.Aborted, codes.PermissionDenied:
		return true
	case codes.NotFound:
		return refusal.Of(err) != refusal.NotJoined
	}
	return false
}
