package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/rpc"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

// The placement driver's status is based on reports that may be seconds old, and reflects only what
// reaches its own node. So the node that receives a status request probes the other nodes, and uses
// their local status. As in SWIM, it probes an unresponsive node through others before reporting it
// as down, because only one network link may be broken.

const (
	// probeTimeout is how long a node has to answer a probe.
	probeTimeout = time.Second
	// maxProbes limits concurrent probes.
	maxProbes = 64
	// maxHelpers limits the nodes through which an indirect probe is sent.
	maxHelpers = 3
	// warmUp is the maximum time that a node needs, after a start or a pause, to regain support and
	// to report to the driver.
	warmUp = 10 * time.Second
	// probeSteps limits each round of probes to 1/probeSteps of the caller's remaining time. A
	// status request makes one call to the driver and then two rounds of probes.
	probeSteps = 4
	// leaderlessGrace is how long ranges may appear leaderless before that is reported. A leader
	// transfer or a merge completes within that time.
	leaderlessGrace = time.Second
)

// probeResult is the outcome of probing one node.
type probeResult struct {
	reply *adminpb.StatusReply // its local status, or nil
	fresh bool                 // the node has just joined, and its address is not known here
	slow  bool                 // the probe timed out; the node may just be busy
}

// probeContext returns the context for one round of probes.
func (a *Service) probeContext(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(noderpc.Forward(ctx), a.callShare(ctx, probeTimeout, probeSteps))
}

// probe requests the local status of nodes in parallel, within probeTimeout.
func (a *Service) probe(
	ctx context.Context, nodes []*adminpb.NodeStatus, withSupport bool,
) map[ids.NodeID]probeResult {
	ctx, cancel := a.probeContext(ctx)
	defer cancel()
	r := &adminpb.StatusRequest{LocalOnly: true, Support: withSupport}
	all := make([]probeResult, len(nodes))
	var wg sync.WaitGroup
	slots := make(chan struct{}, maxProbes)
	for i, s := range nodes {
		slots <- struct{}{}
		wg.Go(func() {
			defer func() { <-slots }()
			at := ids.NodeID(s.GetNode().GetNodeId())
			reply, err := a.probeAt(ctx, at, at, r)
			all[i] = probeResult{
				reply: reply, fresh: errors.Is(err, rpc.ErrUnknownNode),
				slow: status.Code(err) == codes.DeadlineExceeded,
			}
		})
	}
	wg.Wait()
	byNode := make(map[ids.NodeID]probeResult, len(nodes))
	for i, s := range nodes {
		byNode[ids.NodeID(s.GetNode().GetNodeId())] = all[i]
	}
	return byNode
}

// probeAt asks the node "at" for the local status of the node "of". The two are the same for a
// direct probe and differ for an indirect one.
func (a *Service) probeAt(
	ctx context.Context, at, of ids.NodeID, r *adminpb.StatusRequest,
) (*adminpb.StatusReply, error) {
	if at == a.self && of == a.self {
		return a.cfg.Node.LocalStatus(r.GetSupport()), nil
	}
	admin, err := a.client(at)
	if err != nil {
		return nil, err
	}
	reply, err := admin.Status(ctx, r)
	if err != nil {
		return nil, err
	}
	if all := reply.GetNodes(); len(all) != 1 || all[0].GetNode().GetNodeId() != uint64(of) {
		return nil, fmt.Errorf("%v returned the status of a node other than %v", at, of)
	}
	return reply, nil
}

// probeThrough probes a node through all helpers in parallel. It returns a reply, if any, and the
// helper that obtained it. If the direct probe times out, it recalls the node's CPU alarm: the port
// of a stopped node would have refused the connection.
func (a *Service) probeThrough(
	ctx context.Context, s *adminpb.NodeStatus, helpers []ids.NodeID,
) (reply *adminpb.StatusReply, by ids.NodeID) {
	of := ids.NodeID(s.GetNode().GetNodeId())
	ctx, cancel := a.probeContext(ctx)
	defer cancel()
	replies := make([]*adminpb.StatusReply, len(helpers))
	var wg sync.WaitGroup
	for i, at := range helpers {
		wg.Go(func() {
			r := &adminpb.StatusRequest{LocalOnly: true, OfNode: uint64(of)}
			if at == a.self {
				at, r.OfNode = of, 0
			}
			var err error
			if replies[i], err = a.probeAt(ctx, at, of, r); err == nil {
				cancel() // one reply is enough
			} else if at == of && status.Code(err) == codes.DeadlineExceeded {
				a.late.recall(s, time.Now())
			}
		})
	}
	wg.Wait()
	for i, found := range replies {
		if found != nil {
			return found, helpers[i]
		}
	}
	return nil, 0
}

// verify corrects a status by probing the nodes, and returns the number of leaderless ranges.
func (a *Service) verify(ctx context.Context, reply *adminpb.StatusReply, withSupport bool) uint64 {
	before := a.supportByNode()
	a.cfg.Support.RequestNow()
	var live, absent []*adminpb.NodeStatus
	for _, s := range reply.GetNodes() {
		if s.GetLive() {
			live = append(live, s)
		} else if s.GetStanding() != metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED {
			absent = append(absent, s)
		}
	}
	probes := a.probe(ctx, live, withSupport)
	correctLive(reply, a.self, a.cfg.Support.Status())
	back := a.recentlyResumed(probes)
	led, now := uint64(0), a.supportByNode()
	var helpers []ids.NodeID
	for _, s := range live {
		id := ids.NodeID(s.GetNode().GetNodeId())
		switch p := probes[id]; {
		case p.reply != nil:
			leaders := mergeLocalStatus(reply, s, p.reply)
			if s.GetDormancy().GetDormant() > 0 { // leaders may have slept since the driver counted
				leaders = max(leaders, s.GetLeaders())
			}
			led += uint64(leaders)
			a.late.note(s, time.Now())
			helpers = append(helpers, id)
			// The node responds, but its support has lapsed. Unless it has just resumed or its disk
			// is stalled, UDP must be blocked.
			if !s.GetLive() && !s.GetDiskStalled() {
				s.CutOff = !markResuming(reply, s, p.reply, back)
			}
		case p.fresh, p.slow && s.GetLive() && exchanges(now[id]) > exchanges(before[id]):
			led += uint64(s.GetLeaders()) // trust the driver's count
			a.late.recall(s, time.Now())
		default:
			absent = append(absent, s)
		}
	}
	a.explainRefused(reply)
	led += a.verifyUnreachable(ctx, reply, absent, helpers, back)
	if reply.GetDormant() > 0 { // a range that has just woken counts twice, and must hide no other
		led = min(led+reply.GetDormant(), reply.GetRanges()-reply.GetLeaderless())
	}
	return reply.GetRanges() - min(reply.GetRanges(), led)
}

// verifyUnreachable indirectly probes the nodes that did not answer or do not report to the driver.
// It returns the number of ranges that they lead.
func (a *Service) verifyUnreachable(
	ctx context.Context, reply *adminpb.StatusReply, absent []*adminpb.NodeStatus,
	helpers []ids.NodeID, back ids.NodeID,
) (led uint64) {
	helpers = slices.DeleteFunc(helpers, func(id ids.NodeID) bool { return id == a.self })
	helpers = append([]ids.NodeID{a.self}, helpers[:min(len(helpers), maxHelpers)]...)
	absent = absent[:min(len(absent), maxProbes)]
	found, by := make([]*adminpb.StatusReply, len(absent)), make([]ids.NodeID, len(absent))
	var wg sync.WaitGroup
	for i, s := range absent {
		wg.Go(func() {
			id := ids.NodeID(s.GetNode().GetNodeId())
			began := time.Now()
			found[i], by[i] = a.probeThrough(ctx, s, helpers)
			slow := time.Since(began) > a.cfg.Router.Extend(probeTimeout/4)
			if by[i] == a.self || !s.GetLive() || slow {
				// reconnect backoff causes an immediate failure, so it cannot explain a slow one
				return
			}
			if reply := a.probeOnNewConn(ctx, id); reply != nil {
				found[i], by[i] = reply, a.self
			}
		})
	}
	wg.Wait()
	for i, s := range absent {
		who := fmt.Sprintf("%v (%s)", ids.NodeID(s.GetNode().GetNodeId()), s.GetNode().GetAddress())
		switch {
		case s.GetRefused() != "":
		case found[i] != nil:
			led += uint64(mergeLocalStatus(reply, s, found[i]))
			a.late.note(s, time.Now())
			if !s.GetLive() || by[i] != a.self { // otherwise it is reachable again
				markPartlyReachable(reply, s, found[i], by[i], back)
			}
		case s.GetLive():
			markNotLive(reply, s, finding.Down, fmt.Sprintf("%s does not answer %v: it has stopped, or cannot be reached at this address", who, a.self))
		}
	}
	return led
}

// ProblemStarting is in a node's local status until it is ready.
const ProblemStarting = "this node is starting"

// ProblemDiskFull is in a node's local status while writes wait for disk space.
const ProblemDiskFull = "writes nothing, its disk is full: free space there, no restart is needed"

// mergeLocalStatus updates s, the driver's view of a node, with the status that the node itself
// reported. It returns the number of ranges that the node leads.
func mergeLocalStatus(
	reply *adminpb.StatusReply, s *adminpb.NodeStatus, own *adminpb.StatusReply,
) uint32 {
	self, id := own.GetNodes()[0], ids.NodeID(s.GetNode().GetNodeId())
	s.Support, s.Alarms, s.Dormancy = self.GetSupport(), self.GetAlarms(), self.GetDormancy()
	full := outOfSpace(own)
	if full { // the full disk explains these symptoms
		finding.Remove(reply, func(e finding.Entry) bool {
			return e.Node == id && (e.Kind == finding.DiskFull || e.Kind == finding.Down)
		})
	}
	if self.GetDiskStalled() || self.GetSupport().GetDiskStalled() {
		s.DiskStalled = true
		if !full {
			addProblem(reply, finding.DiskStalled, id, fmt.Sprintf("%v cannot write: its disk is stalled", id))
		}
	}
	if self.GetReadOnly() && !s.GetReadOnly() {
		s.ReadOnly = true
		if !full {
			addProblem(reply, finding.DiskFull, id, fmt.Sprintf("%v takes no new data: its disk is nearly full", id))
		}
	}
	for _, e := range finding.Entries(own) {
		if e.Text == ProblemStarting {
			e.Text = "is starting"
		}
		addProblem(reply, e.Kind, id, fmt.Sprintf("%v %s", id, e.Text))
	}
	for _, m := range own.GetContests() {
		addDivergence(reply, m)
	}
	return self.GetLeaders()
}

// outOfSpace reports whether a node's local status says that its writes wait for disk space.
func outOfSpace(own *adminpb.StatusReply) bool {
	return slices.ContainsFunc(finding.Entries(own), func(e finding.Entry) bool {
		return e.Kind == finding.DiskFull
	})
}

// addProblem adds a problem unless it is already listed. node is 0 for the cluster's problems.
func addProblem(reply *adminpb.StatusReply, kind finding.Kind, node ids.NodeID, text string) {
	finding.Add(reply, finding.Entry{Kind: kind, Node: node, Text: text})
}

// markNotLive marks a node as not live, and lists the reason as a problem.
func markNotLive(reply *adminpb.StatusReply, s *adminpb.NodeStatus, kind finding.Kind, why string) {
	if s.GetLive() && reply.Tolerates > 0 {
		reply.Tolerates--
	}
	s.Live, s.UptimeSeconds = false, 0
	addProblem(reply, kind, ids.NodeID(s.GetNode().GetNodeId()), why)
}

// setLeaderless replaces the driver's count of leaderless ranges, and the problems that list them.
func setLeaderless(reply *adminpb.StatusReply, count uint64) {
	if count == reply.GetLeaderless() {
		return
	}
	finding.Remove(reply, func(e finding.Entry) bool { return e.Kind == finding.Leaderless })
	switch reply.Leaderless = count; count {
	case 0:
	case 1:
		addProblem(reply, finding.Leaderless, 0, "1 range has no leader")
	default:
		addProblem(reply, finding.Leaderless, 0, fmt.Sprintf("%d ranges have no leader", count))
	}
}

// ProbePeers returns the local status of each node in peers that answers within probeTimeout.
func (a *Service) ProbePeers(
	ctx context.Context, peers []*metapb.NodeDescriptor,
) (answers []*adminpb.NodeStatus) {
	nodes := make([]*adminpb.NodeStatus, len(peers))
	for i, d := range peers {
		nodes[i] = &adminpb.NodeStatus{Node: d}
	}
	for _, p := range a.probe(ctx, nodes, false) {
		answers = append(answers, p.reply.GetNodes()...)
	}
	return answers
}
