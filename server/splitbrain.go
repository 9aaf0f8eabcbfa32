package server

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/placement"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
	"github.com/flotilla-kv/flotilla/server/internal/alarm"
	"github.com/flotilla-kv/flotilla/server/internal/driver"
)

// The command "ranges recover --gone" lets a minority continue, and decommissions the nodes that it
// names. If those nodes run again, they still form a quorum among themselves, with a placement
// driver that considers them active. That is a split brain: two clusters with the same ID that both
// accept writes.
//
// Only the recovered side knows of the decision, so the other side must poll for it:
//
//   - A restarting node queries its known members before it serves (refuseIfGone).
//   - The driver's node keeps querying unresponsive members (watchSplitBrain), and stops when it
//     learns that it is decommissioned. So does each subsequent driver. The nodes that are left
//     without a driver find out when they search for one (discovery.go).
//
// The side that stops is the one that the administrator declared gone, and its data stays on disk.
// Stopping is safe however late the response arrives, because decommissioning is final.

const (
	splitBrainEvery = 2 * time.Second
	// splitBrainAlarmFor is how long the split-brain alarm stays raised after the other cluster was
	// last seen.
	splitBrainAlarmFor = 24 * time.Hour
	splitBrainAlarm    = "split_brain"
	// drivesKey is the metadata key in which a caller that runs a placement driver sends its node
	// ID.
	drivesKey = "flotilla-drives"
)

// keepDirectory is the advice for a node that was declared gone.
const keepDirectory = `keep its data directory, which may hold writes that the cluster lacks (see "Split brain" in docs/operate/recovery.md); to reuse this machine, start a new node with --join and an empty directory for --data`

// decommissionedAt asks the clusters at some addresses for their members. It returns an address
// whose cluster has decommissioned this node, or "".
func (s *Server) decommissionedAt(
	ctx context.Context, addrs []string, timeout time.Duration,
) string {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	self := s.store.Identity().Record()
	var found atomic.Pointer[string]
	var wg sync.WaitGroup
	for _, addr := range addrs {
		wg.Go(func() {
			// On error, reply is nil and matches no node.
			reply, _ := callOnce(ctx, s, addr, timeout,
				func(ctx context.Context, conn *grpc.ClientConn) (*adminpb.NodesReply, error) {
					return adminpb.NewAdminClient(conn).Nodes(ctx, &adminpb.NodesRequest{})
				})
			// The store ID is random, so a node of an unrelated cluster does not match.
			if decommissionedIn(reply, self.Node).GetStoreId() == self.StoreID {
				found.Store(&addr)
				cancel()
			}
		})
	}
	wg.Wait()
	if addr := found.Load(); addr != nil {
		return *addr
	}
	return ""
}

// decommissionedIn returns a node's descriptor if list shows it as decommissioned, and otherwise
// nil.
func decommissionedIn(list *adminpb.NodesReply, id ids.NodeID) *metapb.NodeDescriptor {
	for _, p := range list.GetNodes() {
		if s := p.GetStatus(); s.GetNode().GetNodeId() == uint64(id) &&
			s.GetStanding() == metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED {
			return s.GetNode()
		}
	}
	return nil
}

// refuseIfGone returns an error if a member reports that this restarted node is decommissioned. It
// waits only briefly for responses, because the other members may also be down.
func (s *Server) refuseIfGone(ctx context.Context, m *bootInfo) error {
	if m.origin != originRestarted {
		return nil
	}
	addrs := new(search).addresses(s.otherSeeds(), m.known.GetNodes(), m.node, time.Now())
	slices.Sort(addrs)
	if at := s.decommissionedAt(ctx, slices.Compact(addrs), seedCheckTimeout); at != "" {
		return fmt.Errorf("%w, according to %s: %v cannot return, because it could cause a split brain: %s",
			ErrDecommissioned, at, m.node, keepDirectory)
	}
	return nil
}

// watchSplitBrain polls the unresponsive members while this node runs the placement driver. It
// stops the node if one of them belongs to a cluster that has decommissioned this node.
func (n *node) watchSplitBrain(ctx context.Context) error {
	var silent atomic.Pointer[[]*metapb.NodeDescriptor]
	var calling sync.WaitGroup
	defer calling.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silent.Store(new([]*metapb.NodeDescriptor))
	calling.Go(func() { n.callSilentMembers(ctx, &silent) })
	var turns search
	for ; ctx.Err() == nil; ctxtime.Sleep(ctx, splitBrainEvery) {
		if seen := n.splitBrainSeen.Load(); seen != nil && time.Since(*seen) > splitBrainAlarmFor {
			n.s.alarms.Clear(splitBrainAlarm)
		}
		silent.Store(new(n.silentMembers(ctx)))
		addrs := turns.addresses(nil, *silent.Load(), n.self, time.Now())
		at := n.s.decommissionedAt(metadata.AppendToOutgoingContext(ctx, drivesKey,
			strconv.FormatUint(uint64(n.self), 10)), addrs, joinTimeout)
		if at != "" {
			return fmt.Errorf("split brain: %w, according to %s, but %v has been serving in a second cluster, and is stopping: %s",
				ErrDecommissioned, at, n.self, keepDirectory)
		}
	}
	return nil
}

// silentMembers returns the members that have stopped reporting to the placement driver. It returns
// nil unless the driver is active on this node.
func (n *node) silentMembers(ctx context.Context) (silent []*metapb.NodeDescriptor) {
	reply, err := driver.Call(ctx, n.driver, func(
		d *placement.Driver, now time.Duration, reply func(*adminpb.StatusReply, error),
	) {
		reply(d.Status(now), nil)
	})
	if err != nil {
		return nil
	}
	for _, s := range reply.GetNodes() {
		if !s.GetLive() && s.GetStanding() != metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED {
			silent = append(silent, s.GetNode())
		}
	}
	return silent
}

// CheckSplitBrain implements admin.Node. It raises an alarm if the caller runs a placement driver
// although list shows it as decommissioned.
func (n *node) CheckSplitBrain(ctx context.Context, list *adminpb.NodesReply) {
	for _, text := range metadata.ValueFromIncomingContext(ctx, drivesKey) {
		id, _ := strconv.ParseUint(text, 10, 64) // 0 matches no node
		if other := decommissionedIn(list, ids.NodeID(id)); other != nil {
			n.raiseSplitBrain(other)
		}
	}
}

// noteDecommissionedLeader raises the alarm if a decommissioned node reports that it leads ranges.
// Its side then has quorums of its own, even without a placement driver.
func (n *node) noteDecommissionedLeader(r *metapb.NodeReport, reply *metapb.NodeReportReply) {
	gone := reply.GetStanding() == metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED
	if gone && r.GetLeaders() > 0 {
		n.raiseSplitBrain(r.GetNode())
	}
}

func (n *node) raiseSplitBrain(other *metapb.NodeDescriptor) {
	now, id := time.Now(), other.GetNodeId()
	n.splitBrainSeen.Store(&now)
	text := fmt.Sprintf(`saw a split brain at %s: n%d (%s) is decommissioned, but served in a second cluster, which was told to stop; any writes that it accepted are missing here (see "Split brain" in docs/operate/recovery.md)`,
		now.UTC().Format(time.RFC3339), id, other.GetAddress())
	if n.s.alarms.Raise(splitBrainAlarm, alarm.Alarm{Text: text, Severity: alarm.Warning}) {
		n.cfg.Logger.Error("split brain: a decommissioned node serves in a second cluster", "other", id)
	}
}
