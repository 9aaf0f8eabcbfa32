// Package rebuild carries out a plan of package recovery after nodes are permanently lost. It
// surveys the other nodes, sends them the plan's steps, and marks the plan as unfinished until it
// ends. Every method can be repeated.
package rebuild

import (
	"context"
	"sync"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/record"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// parallelSteps limits the steps in flight. Each waits for a sync.
const parallelSteps = 16

// Cluster is a connection to the surviving nodes.
type Cluster struct {
	ops.Conn
	Gone []uint64
	// Endpoints are surveyed directly, with clients from ConnectTo.
	Endpoints []string
	ConnectTo func(ctx context.Context, address string) (*client.Client, error)

	direct sync.Map                  // address to *client.Client, which is nil for a dead address
	routes map[uint64]*client.Client // for the nodes that Conn cannot reach
}

// Record stores the plan on every node.
func (r *Cluster) Record(
	ctx context.Context, s *recovery.Survey, plan *adminpb.RecoveryPlan,
) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelSteps)
	for _, n := range s.Nodes {
		group.Go(func() error {
			id := n.GetNodeId()
			request := &adminpb.RecordPlanRequest{NodeId: id, Plan: plan}
			_, err := ops.Call(ctx, r.route(id), adminpb.RecoveryClient.RecordPlan, request)
			return err
		})
	}
	return group.Wait()
}

// RunSteps runs the steps of one phase.
func (r *Cluster) RunSteps(ctx context.Context, steps []*adminpb.RebuildRequest) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelSteps)
	for _, step := range steps {
		group.Go(func() error {
			_, err := ops.Call(ctx, r.route(step.GetNodeId()), adminpb.RecoveryClient.Rebuild, step)
			return err
		})
	}
	return group.Wait()
}

// Finish ends a plan on all nodes, and then removes its marker. One node with the finished plan
// decides the outcome (Survey.Recorded), so a later run only calls Finish again.
func (r *Cluster) Finish(
	ctx context.Context, s *recovery.Survey, plan *adminpb.RecoveryPlan,
) error {
	if plan.Finished = true; plan.GetStarted() >= s.Recorded().GetStarted() {
		if err := r.Record(ctx, s, plan); err != nil {
			return err
		}
	}
	if plan.GetAbandoned() && !SystemServes(s) {
		return nil // if there is a marker, the status shows it once range 1 serves
	}
	return record.NewHolder(r.Conn, record.Header{Name: markerName(plan)}).Remove(ctx)
}
