package server

import (
	"context"
	"slices"
	"time"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
)

// The placement driver moves leaders off a node whose alarm requires it, which is enough for a slow
// node. A node that cannot serve must not wait for the driver, which may be paused, or may depend
// on a range that this node leads. So it transfers its leaders itself, as in a graceful stop, and
// again whenever it wins an election.

const (
	// evacuateEvery is how often the node checks for such an alarm.
	evacuateEvery = 500 * time.Millisecond
	// maxEvacuationBackoff is the maximum pause between two evacuations to peers whose health is
	// unknown.
	maxEvacuationBackoff = 30 * time.Second
)

// evacuate transfers this node's leaders away for as long as it cannot serve.
func (n *node) evacuate(ctx context.Context) error {
	var e evacuation
	cannotServe := func(a alarm.Alarm) bool { return a.ShedLeaders && a.Severity == alarm.Problem }
	return ctxtime.Every(ctx, evacuateEvery, func() {
		if !slices.ContainsFunc(n.s.alarms.Active(), cannotServe) {
			e = evacuation{}
			return
		}
		if _, leaders := n.table.Counts(); leaders == 0 || n.draining.Load() {
			return
		}
		peers := n.registry.Peers()
		if avoid, ok := e.plan(time.Now(), len(peers), n.admin.ProbePeers(ctx, peers)); ok {
			n.handOver(ctx, n.table.NewEvacuation(avoid))
		}
	})
}

// evacuation paces the leader transfers of a node that cannot serve.
type evacuation struct {
	backoff   time.Duration
	notBefore time.Time
}

// plan reports whether to transfer leaders now, given the peers' responses to a probe. It also
// returns the peers to avoid: they cannot serve either, and would transfer the leaders back.
//
// A peer that did not respond remains a target, because a node with an expired certificate cannot
// probe any peer. That peer may have the same problem, so unless some peer is known to be healthy,
// each transfer waits four times as long as the last. Otherwise leaders would bounce between the
// nodes forever.
func (e *evacuation) plan(
	now time.Time, peers int, responses []*adminpb.NodeStatus,
) (avoid []ids.NodeID, ok bool) {
	cannotServe := func(a *adminpb.Alarm) bool { return a.GetShedsLeaders() && a.GetProblem() }
	for _, s := range responses {
		if slices.ContainsFunc(s.GetAlarms(), cannotServe) {
			avoid = append(avoid, ids.NodeID(s.GetNode().GetNodeId()))
		}
	}
	switch {
	case len(avoid) < len(responses):
		return avoid, true
	case len(avoid) == peers || now.Before(e.notBefore):
		return nil, false
	}
	e.backoff = min(4*max(e.backoff, evacuateEvery), maxEvacuationBackoff)
	e.notBefore = now.Add(e.backoff)
	return avoid, true
}
