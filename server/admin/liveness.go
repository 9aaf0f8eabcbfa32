package admin

import (
	"context"
	"fmt"
	"time"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/nodelease"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// A node that only some peers can reach may indicate a network partition. However, the same symptom
// appears on a healthy network for a few seconds after any node starts or resumes from a pause.

// awakeFor returns how long a node has run without a pause, according to its local status.
func awakeFor(own *adminpb.StatusReply) time.Duration {
	return time.Duration(own.GetNodes()[0].GetAwakeSeconds() * float64(time.Second))
}

// recentlyResumed returns the ID of a node that has just started or resumed from a pause, or 0 if
// there is no such node. Other nodes may not have reached that node yet, which does not indicate a
// partition.
func (a *Service) recentlyResumed(probes map[ids.NodeID]probeResult) (back ids.NodeID) {
	if a.cfg.Node.Awake() < warmUp {
		return a.self
	}
	for id, p := range probes {
		if p.reply != nil && awakeFor(p.reply) < warmUp {
			back = max(back, id)
		}
	}
	return back
}

// markResuming attributes a node's partial reachability to a recent start, pause or driver move. It
// returns false if there was no such event.
func markResuming(
	reply *adminpb.StatusReply, s *adminpb.NodeStatus, own *adminpb.StatusReply, back ids.NodeID,
) bool {
	id := ids.NodeID(s.GetNode().GetNodeId())
	var why string
	switch {
	case s.GetComingBack(): // the driver has said that it has just joined
		return true
	case awakeFor(own) < warmUp:
		why = finding.ComingBack
	case back != 0:
		why = fmt.Sprintf("is running, but not all nodes have heard from it yet: %v has only just come back", back)
	case s.GetUnheard():
		why = "is running, but has not reported yet: the placement driver has just moved to another node"
	default:
		return false
	}
	who := fmt.Sprintf("%v (%s) ", id, s.GetNode().GetAddress())
	finding.Remove(reply, func(e finding.Entry) bool {
		return e.Node == id && e.Kind == finding.Down
	})
	s.ComingBack, s.Unheard = true, false
	markNotLive(reply, s, finding.Transition, who+why)
	return true
}

// markPartlyReachable explains why only some nodes reach a node: a full disk, a recent start, or
// else a network partition.
func markPartlyReachable(
	reply *adminpb.StatusReply, s *adminpb.NodeStatus, own *adminpb.StatusReply,
	by, back ids.NodeID,
) {
	id := ids.NodeID(s.GetNode().GetNodeId())
	if outOfSpace(own) {
		markNotLive(reply, s, finding.DiskFull, fmt.Sprintf("%v %s", id, ProblemDiskFull))
		return
	}
	if markResuming(reply, s, own, back) {
		return
	}
	s.CutOff = true
	answers := fmt.Sprintf("and answers %v, but not all other nodes", by)
	if by == id { // s is the node that serves this request
		answers = "but cannot reach all other nodes"
	}
	markNotLive(reply, s, finding.Link, fmt.Sprintf("%v (%s) is running %s: is the network between them cut?", id,
		s.GetNode().GetAddress(), answers))
}

// probeOnNewConn probes a node on a new connection, because the existing one may be in reconnect
// backoff. It returns nil if the node does not answer.
func (a *Service) probeOnNewConn(ctx context.Context, id ids.NodeID) *adminpb.StatusReply {
	addr, known := a.registry.Address(id)
	if !known {
		return nil
	}
	conn, err := a.cfg.Dial(addr)
	if err != nil {
		return nil
	}
	defer conn.Close()
	ctx, cancel := a.probeContext(ctx)
	defer cancel()
	reply, err := adminpb.NewAdminClient(conn).Status(ctx, &adminpb.StatusRequest{LocalOnly: true})
	if err != nil || reply.GetAnsweredBy() != uint64(id) || len(reply.GetNodes()) != 1 {
		return nil
	}
	return reply
}

// The placement driver considers a node live until its reports have been missing for several
// seconds, because moving replicas is expensive. An administrator who is deciding whether to stop
// another node needs to know about a failure sooner, and lease support between nodes lapses within
// one support duration. So both the driver's node and the node that serves the request use their
// support state to correct the liveness in the status.

// supportByNode returns the support state for each peer.
func (a *Service) supportByNode() map[ids.NodeID]nodelease.Status {
	all := make(map[ids.NodeID]nodelease.Status)
	for _, p := range a.cfg.Support.Status() {
		all[p.Node] = p
	}
	return all
}

// exchanges returns the number of support grants between this node and a peer.
func exchanges(p nodelease.Status) uint64 { return p.Grants + p.Granted }

// met reports whether this incarnation has ever exchanged support with a peer. If not, UDP may be
// blocked between them, so missing support does not mean that the peer is down.
func met(p nodelease.Status) bool { return exchanges(p) > 0 }

// severed reports whether this node shares ranges with a peer, but support has lapsed in both
// directions.
func severed(p nodelease.Status) bool {
	return p.Wanted > 0 && met(p) && p.PromiseEpoch == 0 && p.SupportLeft <= 0
}

// correctLive marks the nodes whose support has lapsed as not live, which also lowers the number of
// failures that the cluster tolerates.
func correctLive(reply *adminpb.StatusReply, self ids.NodeID, all []nodelease.Status) {
	for _, s := range reply.GetNodes() {
		id := ids.NodeID(s.GetNode().GetNodeId())
		for _, p := range all {
			if p.Node != id || id == self || !s.GetLive() || !severed(p) {
				continue
			}
			markNotLive(reply, s, finding.Down, lapsedText(s, self))
		}
	}
}

// lapsedText describes a lapse of support between node s and this node.
func lapsedText(s *adminpb.NodeStatus, self ids.NodeID) string {
	return fmt.Sprintf("%v (%s) does not answer %v%s", ids.NodeID(s.GetNode().GetNodeId()),
		s.GetNode().GetAddress(), self, lapsedSuffix)
}

// lapsedSuffix ends every lapsedText.
const lapsedSuffix = ": support between them has lapsed"
