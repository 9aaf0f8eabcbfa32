package admin

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/internal/roundtrip"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/ranges"
	"github.com/flotilla-kv/flotilla/server/internal/driver"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

// Status returns the state of the cluster. With LocalOnly, or if no placement driver is reachable,
// it returns what this node can determine alone.
func (a *Service) Status(
	ctx context.Context, r *adminpb.StatusRequest,
) (*adminpb.StatusReply, error) {
	if r.GetLocalOnly() {
		// This fails only for a caller inside the node.
		_ = grpc.SetHeader(ctx, metadata.Pairs(roundtrip.Header, a.RoundTrip().String()))
		return a.localStatusOf(ctx, r)
	}
	if noderpc.IsForwarded(ctx) {
		reply, err := a.driverStatus(ctx, r)
		if err != nil {
			return nil, driver.StatusError(err)
		}
		correctLive(reply, a.self, a.cfg.Support.Status())
		return reply, nil
	}
	reply, err := a.verifiedStatus(ctx, r)
	if err != nil {
		if reply = a.statusFromPeers(ctx, r); reply == nil {
			reply = a.statusWithoutDriver(ctx, r, err)
		}
	}
	reply.AnsweredBy, reply.Ready = uint64(a.self), a.cfg.Node.Ready()
	if reply.GetClusterVersion() == 0 {
		// The driver has not read it yet. Tools would take that for an unfinalized upgrade.
		reply.ClusterVersion = a.cfg.Node.LocalStatus(false).GetClusterVersion()
	}
	addDivergenceProblems(reply)
	a.explainDamaged(reply)
	return reply, nil
}

// explainDamaged adds the reason why each damaged node that is down has not repaired itself yet.
func (a *Service) explainDamaged(reply *adminpb.StatusReply) {
	for _, s := range reply.GetNodes() {
		gone := s.GetStanding() == metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED
		if s.GetLive() || gone || a.cfg.Damaged == nil {
			continue
		}
		id := ids.NodeID(s.GetNode().GetNodeId())
		if text := a.cfg.Damaged(id); text != "" {
			addProblem(reply, finding.Alarm, id, fmt.Sprintf("%v %s", id, text))
		}
	}
}

// driverStatus requests the driver's status once.
func (a *Service) driverStatus(
	ctx context.Context, r *adminpb.StatusRequest,
) (*adminpb.StatusReply, error) {
	return fromDriver(ctx, a, func(
		d *placement.Driver, now time.Duration, reply func(*adminpb.StatusReply, error),
	) {
		reply(d.Status(now), nil)
	}, func(ctx context.Context, c adminpb.AdminClient) (*adminpb.StatusReply, error) {
		// The driver may have hung since its last response, so always use a short timeout.
		ctx, cancel := context.WithTimeout(ctx, a.callShare(ctx, driver.TryTimeout, 2))
		defer cancel()
		return c.Status(ctx, r)
	})
}

// awaitDriverStatus polls the driver's status until it covers the whole cluster or the timeout
// expires. A new driver starts with an incomplete view, and there is no driver while the system
// range elects a leader.
func (a *Service) awaitDriverStatus(
	ctx context.Context, r *adminpb.StatusRequest, timeout time.Duration,
) (*adminpb.StatusReply, error) {
	end := time.Now().Add(timeout)
	reply, err := a.driverStatus(ctx, r)
	for err != nil || reply.GetCollecting() {
		if !time.Now().Before(end) || ctx.Err() != nil {
			break
		}
		ctxtime.Sleep(ctx, pollInterval)
		reply, err = a.driverStatus(ctx, r)
	}
	return reply, err
}

// localStatusOf returns the local status of this node, or of r.OfNode for an indirect probe.
func (a *Service) localStatusOf(
	ctx context.Context, r *adminpb.StatusRequest,
) (*adminpb.StatusReply, error) {
	of := ids.NodeID(r.GetOfNode())
	if of == 0 || of == a.self {
		return a.cfg.Node.LocalStatus(r.GetSupport()), nil
	}
	ctx, cancel := a.probeContext(ctx)
	defer cancel()
	reply, err := a.probeAt(ctx, of, of, &adminpb.StatusRequest{LocalOnly: true})
	if err != nil {
		return nil, status.Errorf(codes.Unavailable, "%v does not answer %v: %s", of, a.self,
			noderpc.ErrorText(err))
	}
	return reply, nil
}

// verifiedStatus returns the driver's status, corrected by probes. If the probes find leaderless
// ranges that the driver does not know of, it repeats them for up to leaderlessGrace.
func (a *Service) verifiedStatus(
	ctx context.Context, r *adminpb.StatusRequest,
) (*adminpb.StatusReply, error) {
	end := time.Now().Add(share(ctx, leaderlessGrace, probeSteps))
	for ; ; ctxtime.Sleep(ctx, pollInterval) {
		reply, err := a.awaitDriverStatus(ctx, r, share(ctx, driverWait, 2))
		if err != nil {
			return nil, err
		}
		leaderless := a.verify(ctx, reply, r.GetSupport())
		again := leaderless > 0 && reply.GetLeaderless() == 0
		if !again || ctx.Err() != nil || !time.Now().Before(end) {
			setLeaderless(reply, leaderless)
			return reply, nil
		}
	}
}

// relayKey marks a status request from a node that cannot reach the driver, so that the receiver
// does not relay it in turn.
const relayKey = "flotilla-relay"

// statusFromPeers asks other nodes for the cluster status, in case only this node is cut off from
// the driver. It returns nil if none of them has it.
func (a *Service) statusFromPeers(
	ctx context.Context, r *adminpb.StatusRequest,
) *adminpb.StatusReply {
	if md, _ := metadata.FromIncomingContext(ctx); len(md.Get(relayKey)) > 0 {
		return nil
	}
	ctx = metadata.AppendToOutgoingContext(ctx, relayKey, "1")
	var asked int
	for _, d := range a.registry.List() {
		id := ids.NodeID(d.GetNodeId())
		if id == a.self || asked >= maxHelpers {
			continue
		}
		asked++
		admin, err := a.client(id)
		if err != nil {
			continue
		}
		asking, cancel := context.WithTimeout(ctx, share(ctx, callTimeout, 2))
		reply, err := admin.Status(asking, r)
		cancel()
		if err == nil && reply.GetRanges() > 0 {
			addProblem(reply, finding.Link, a.self, fmt.Sprintf("%v cannot reach the placement driver, but %v can",
				a.self, id))
			return reply
		}
	}
	return nil
}

// statusWithoutDriver builds a status from probes alone, when the placement driver is unreachable.
// It shows which nodes are down or have full disks, which is the usual cause.
func (a *Service) statusWithoutDriver(
	ctx context.Context, r *adminpb.StatusRequest, failure error,
) *adminpb.StatusReply {
	reply := a.cfg.Node.LocalStatus(r.GetSupport())
	if self := reply.Nodes[0]; self.GetReadOnly() || len(self.GetAlarms()) > 0 {
		// mergeLocalStatus adds them back, prefixed with this node's ID as for peers
		reply.Problems, reply.ProblemKinds = nil, nil
		mergeLocalStatus(reply, &adminpb.NodeStatus{Node: self.GetNode()},
			a.cfg.Node.LocalStatus(r.GetSupport()))
	}
	var others []*adminpb.NodeStatus
	for _, d := range a.registry.List() {
		if ids.NodeID(d.GetNodeId()) != a.self {
			others = append(others, &adminpb.NodeStatus{Node: d})
		}
	}
	probes, absent := a.probe(ctx, others, r.GetSupport()), map[ids.NodeID]bool{}
	for _, s := range others {
		id := ids.NodeID(s.GetNode().GetNodeId())
		own := probes[id].reply
		if own == nil {
			absent[id] = true
			reply.Nodes = append(reply.Nodes, s)
			addProblem(reply, finding.Down, id, fmt.Sprintf("%v (%s) does not answer %v", id,
				s.GetNode().GetAddress(), a.self))
			continue
		}
		if other := own.GetNodes()[0]; other.GetReadOnly() || len(other.GetAlarms()) > 0 {
			mergeLocalStatus(reply, s, own)
		}
		reply.Nodes = append(reply.Nodes, own.GetNodes()[0])
	}
	slices.SortFunc(reply.Nodes, func(a, b *adminpb.NodeStatus) int {
		return cmp.Compare(a.GetNode().GetNodeId(), b.GetNode().GetNodeId())
	})
	a.explainRefused(reply)
	kind, why := finding.NoDriver, failure.Error()
	if a.systemQuorumLost(absent) {
		kind, why = finding.QuorumLost, "most of the nodes on which it could run do not answer"
	}
	a.cfg.Logger.Debug("the placement driver does not answer", "error", failure)
	addProblem(reply, kind, 0, "placement does not answer: "+why)
	return reply
}

// systemQuorumLost reports whether the system range has lost quorum without the given nodes.
func (a *Service) systemQuorumLost(absent map[ids.NodeID]bool) bool {
	lost, voters := 0, 0
	for _, r := range a.registry.SystemRange().GetReplicas() {
		if r.GetRole() == metapb.ReplicaRole_REPLICA_ROLE_LEARNER {
			continue
		}
		voters++
		if absent[ids.NodeID(r.GetNodeId())] {
			lost++
		}
	}
	return lost > 0 && 2*lost >= voters
}

// explainRefused updates the status of each non-live node that this node has recently rejected with
// the reason for the rejection.
func (a *Service) explainRefused(reply *adminpb.StatusReply) {
	for _, s := range reply.GetNodes() {
		id := ids.NodeID(s.GetNode().GetNodeId())
		if why := a.cfg.Refusals.Recent(id, time.Now()).Reason; why != "" && !s.GetLive() {
			s.Refused, s.CutOff = why, false
			addProblem(reply, finding.Refused, id, fmt.Sprintf("%v (%s) is refused by %v: %s", id,
				s.GetNode().GetAddress(), a.self, why))
		}
	}
}

// MaxDivergencesListed limits the diverged ranges that a status lists by name.
const MaxDivergencesListed = 20

// addDivergence adds a divergence to a status, at most once per range.
func addDivergence(reply *adminpb.StatusReply, m *metapb.Contest) {
	if !slices.ContainsFunc(reply.GetContests(), func(o *metapb.Contest) bool {
		return o.GetRangeId() == m.GetRangeId()
	}) {
		reply.Contests = append(reply.Contests, m)
	}
}

// addDivergenceProblems lists the diverged ranges of a status among its problems.
func addDivergenceProblems(reply *adminpb.StatusReply) {
	all := reply.GetContests()
	for _, m := range all[:min(len(all), MaxDivergencesListed)] {
		addProblem(reply, finding.Diverged, 0, fmt.Sprintf("r%d is unavailable until an administrator chooses a replica: %s (flotilla ranges diverged r%[1]d)",
			m.GetRangeId(), ranges.DescribeDivergence(m)))
	}
	if more := len(all) - MaxDivergencesListed; more > 0 {
		addProblem(reply, finding.Diverged, 0, fmt.Sprintf("%d more ranges are unavailable until an administrator chooses a replica (flotilla ranges diverged)",
			more))
	}
}
