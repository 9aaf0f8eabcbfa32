package admin

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"maps"
	"math"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

// This file implements loss-of-quorum recovery: it lists and reads the replicas of a range that has
// lost quorum or diverged, and restarts the range from one of them. It does not use the placement
// driver, because the system range may be the one that needs recovery.

const (
	// recoverTimeout is how long a node has to drop its replica, or to become leader if it was
	// chosen.
	recoverTimeout     = 20 * time.Second
	leaderPollInterval = 50 * time.Millisecond
	// One round of listing replicas may take 1/listSteps of the caller's remaining time, which
	// leaves time for further rounds and for the recovery.
	listSteps = 4
)

// unreachable records the nodes that failed to respond during one request, and why. They are not
// queried again, because the caller would time out.
type unreachable map[ids.NodeID]string

// Copies lists each node's replicas of a range and of the ranges that overlap it. Without a range
// ID, it lists the replicas of all diverged ranges.
func (a *Service) Copies(
	ctx context.Context, r *adminpb.CopiesRequest,
) (*adminpb.CopiesReply, error) {
	if r.GetLocalOnly() || noderpc.IsForwarded(ctx) {
		return &adminpb.CopiesReply{Copies: a.localReplicas(ctx, r)}, nil
	}
	if r.GetRangeId() != 0 {
		replicas := a.relatedReplicas(ctx, r.GetRangeId(), unreachable{})
		return &adminpb.CopiesReply{Copies: replicas}, nil
	}
	return &adminpb.CopiesReply{Copies: a.allReplicas(ctx, r, unreachable{})}, nil
}

// relatedReplicas collects the replicas of a range from all nodes, then those that overlap them,
// and so on until the span stops growing.
func (a *Service) relatedReplicas(
	ctx context.Context, id uint64, down unreachable,
) []*adminpb.RangeCopy {
	found := a.allReplicas(ctx, &adminpb.CopiesRequest{RangeId: id}, down)
	for start, end := recovery.Span(found); len(end) > 0; {
		all := a.allReplicas(ctx, &adminpb.CopiesRequest{RangeId: id, Start: start, End: end}, down)
		found = recovery.Related(id, all)
		from, to := recovery.Span(found)
		if len(to) == 0 || bytes.Compare(start, from) <= 0 && bytes.Compare(to, end) <= 0 {
			break
		}
		start, end = from, to
	}
	return found
}

// localReplicas returns this node's matching replicas. If the node has no replica of the requested
// range or span, it returns an entry with only the node ID.
func (a *Service) localReplicas(
	ctx context.Context, r *adminpb.CopiesRequest,
) []*adminpb.RangeCopy {
	wanted := []ids.RangeID{ids.RangeID(r.GetRangeId())}
	divergences := a.table.Diverged()
	switch {
	case len(r.GetEnd()) > 0:
		if within := a.table.Within(r.GetStart(), r.GetEnd()); len(within) > 0 {
			wanted = within
		}
	case r.GetRangeId() != 0:
	case r.GetLeaderless():
		wanted = a.table.Leaderless(r.GetStart(), cmp.Or(int(r.GetLimit()), math.MaxInt))
	default:
		wanted = nil
		for _, m := range divergences {
			wanted = append(wanted, ids.RangeID(m.GetRangeId()))
		}
	}
	if r.GetRangeId() != 0 {
		known := make(chan struct{})
		a.table.AwaitAvailability(wanted, func() { close(known) })
		select {
		case <-known:
		case <-ctx.Done():
		}
	}
	why := make(map[ids.RangeID]*metapb.Contest, len(divergences))
	for _, m := range divergences {
		why[ids.RangeID(m.GetRangeId())] = m
	}
	var list []*adminpb.RangeCopy
	for _, id := range wanted {
		c := &adminpb.RangeCopy{
			NodeId: uint64(a.self), Superseded: a.table.Superseded(id), Serves: a.table.Leads(id),
			Mode: a.table.ModeOf(id),
		}
		if m := why[id]; m != nil {
			c.Contest, c.Why = m, ranges.DescribeDivergence(m)
		}
		if replica, info, ok := a.describe(ctx, id); ok && info.GetDescriptor_() != nil {
			c.Replica, c.Range = replica, info
			c.Serves = c.Serves || info.GetDormant() && info.GetLeaderNode() != 0
		}
		list = append(list, c)
	}
	return list
}

// allReplicas queries every node that is not known to be unreachable. The result is sorted by node
// ID.
func (a *Service) allReplicas(
	ctx context.Context, r *adminpb.CopiesRequest, down unreachable,
) (list []*adminpb.RangeCopy) {
	ctx, cancel := context.WithTimeout(noderpc.Forward(ctx), share(ctx, noderpc.Timeout, listSteps))
	defer cancel()
	var mu sync.Mutex
	var wg sync.WaitGroup
	known := maps.Clone(down)
	for _, id := range a.registry.IDs() {
		if known[id] != "" {
			continue
		}
		wg.Go(func() {
			found, err := a.replicasAt(ctx, id, r)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				down[id] = noderpc.ErrorText(err)
				return
			}
			list = append(list, found...)
		})
	}
	wg.Wait()
	for id, why := range down {
		list = append(list, &adminpb.RangeCopy{NodeId: uint64(id), Error: why})
	}
	slices.SortStableFunc(list, func(a, b *adminpb.RangeCopy) int {
		return cmp.Compare(a.GetNodeId(), b.GetNodeId())
	})
	return list
}

func (a *Service) replicasAt(
	ctx context.Context, at ids.NodeID, r *adminpb.CopiesRequest,
) ([]*adminpb.RangeCopy, error) {
	if at == a.self {
		return a.localReplicas(ctx, r), nil
	}
	conn, err := a.cfg.Router.Conn(at)
	if err != nil {
		return nil, err
	}
	reply, err := adminpb.NewCopiesClient(conn).Copies(ctx, r)
	return reply.GetCopies(), err
}

// ReadCopy reads a page of one node's replica.
func (a *Service) ReadCopy(
	ctx context.Context, r *adminpb.ReadCopyRequest,
) (*adminpb.ReadCopyReply, error) {
	if at := ids.NodeID(r.GetNodeId()); at != a.self && !noderpc.IsForwarded(ctx) {
		conn, err := a.cfg.Router.Conn(at)
		if err != nil {
			return nil, status.Error(codes.Unavailable, err.Error())
		}
		return adminpb.NewCopiesClient(conn).ReadCopy(noderpc.Forward(ctx), r)
	}
	read := a.table.ReadReplica
	if r.GetIntents() {
		read = a.table.ReadIntents
	}
	page, err := read(ids.RangeID(r.GetRangeId()), r.GetAfter())
	switch {
	case errors.Is(err, ranges.ErrNoReplica):
		return nil, status.Error(codes.NotFound, err.Error())
	case err != nil:
		return nil, status.Error(codes.Internal, err.Error())
	}
	return page, nil
}

// Settle recovers a range from the replica on the chosen node, together with any overlapping ranges
// that belong to the same side of the divergence. It then removes the replicas listed in Drop. If a
// call is interrupted, repeating it completes the remaining steps.
func (a *Service) Settle(
	ctx context.Context, r *adminpb.SettleRequest,
) (*adminpb.SettleReply, error) {
	if noderpc.IsForwarded(ctx) {
		return a.recoverLocally(ctx, r)
	}
	keep := ids.NodeID(r.GetKeepNode())
	down := unreachable{}
	replicas := a.relatedReplicas(ctx, r.GetRangeId(), down)
	if a.notifyDiverged(ctx, recovery.Blocking(r, replicas)) {
		replicas = a.relatedReplicas(ctx, r.GetRangeId(), down)
	}
	plan, err := recovery.NewPlan(r, replicas)
	switch {
	case errors.Is(err, recovery.ErrUnsaved):
		return nil, status.Error(codes.Aborted, err.Error())
	case err != nil:
		return nil, status.Error(codes.FailedPrecondition, err.Error())
	}
	if a.notifyDiverged(ctx, recovery.Abandoned(plan, r, replicas)) {
		return nil, status.Error(codes.Aborted, "a replica on another node "+recovery.ErrUnsaved.Error())
	}
	a.notifyDiverged(ctx, recovery.Unnotified(plan, r, replicas))
	for _, id := range plan.Recover {
		chosen := &adminpb.SettleRequest{
			RangeId: id, KeepNode: r.GetKeepNode(), Above: plan.Above,
		}
		if _, err := a.recoverAt(ctx, keep, chosen); err != nil {
			return nil, err
		}
	}
	for _, d := range plan.Drop {
		at := ids.NodeID(d.GetDrop()[0].GetNodeId())
		if _, err := a.recoverAt(ctx, at, d); err != nil {
			return nil, status.Errorf(status.Code(err), "the replica on %v was chosen, but the replica of r%d on %v still exists; repeat the command to remove it: %s",
				keep, d.GetRangeId(), at, noderpc.ErrorText(err))
		}
	}
	if len(plan.Recover) == 0 {
		plan.Recover = plan.Kept
	}
	return &adminpb.SettleReply{Ranges: plan.Recover}, nil
}

// notifyDiverged marks replicas on their nodes as diverged, and reports whether there were any.
func (a *Service) notifyDiverged(ctx context.Context, list []*metapb.Contest) bool {
	for _, m := range list {
		m.FoundMillis = time.Now().UnixMilli()
		at := ids.NodeID(m.GetKnows().GetNodeId())
		if at == a.self {
			a.table.HandleDivergence(m)
		} else if conn, err := a.cfg.Router.Conn(at); err == nil {
			// If the notice is lost, the recovery is rejected later.
			_, _ = adminpb.NewContestsClient(conn).Contest(ctx, m)
		}
	}
	return len(list) > 0
}

func (a *Service) recoverAt(
	ctx context.Context, at ids.NodeID, r *adminpb.SettleRequest,
) (*adminpb.SettleReply, error) {
	ctx, cancel := context.WithTimeout(ctx, recoverTimeout)
	defer cancel()
	if at == a.self {
		return a.recoverLocally(ctx, r)
	}
	conn, err := a.cfg.Router.Conn(at)
	if err != nil {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	return adminpb.NewCopiesClient(conn).Settle(noderpc.Forward(ctx), r)
}

// recoverLocally restarts the range from this node's replica if this node was chosen for the
// recovery, and drops the replica otherwise.
func (a *Service) recoverLocally(
	ctx context.Context, r *adminpb.SettleRequest,
) (*adminpb.SettleReply, error) {
	id, table := ids.RangeID(r.GetRangeId()), a.table
	if ids.NodeID(r.GetKeepNode()) != a.self {
		if err := table.Drop(id, r.GetAbove().GetSettled(), r.GetEnds()); err != nil {
			return nil, status.Error(codes.FailedPrecondition, err.Error())
		}
		return &adminpb.SettleReply{}, nil
	}
	if err := a.recoverClock(ctx, 0); err != nil {
		return nil, err
	}
	done := make(chan error, oneReply)
	table.Recover(id, ranges.RecoveryFloorOf(r.GetAbove()), func(err error) { done <- err })
	select {
	case err := <-done:
		if err != nil {
			return nil, status.Error(codes.FailedPrecondition, err.Error())
		}
	case <-ctx.Done():
		return nil, status.FromContextError(ctx.Err()).Err()
	}
	for !table.Leads(id) {
		if ctx.Err() != nil {
			return nil, status.Errorf(codes.Unavailable, "%v was chosen to recover %v but has not become its leader yet",
				a.self, id)
		}
		ctxtime.Sleep(ctx, leaderPollInterval)
	}
	return &adminpb.SettleReply{}, nil
}
