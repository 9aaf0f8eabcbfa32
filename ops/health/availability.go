package health

import (
	"bytes"
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rangesearch"
	"github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// presence is a three-valued status: whether a node can take part in its Raft groups, or whether a
// range has a quorum.
type presence int

const (
	absent presence = iota
	uncertain
	present
)

// presenceOf classifies a node based on the responding node's latest probe. A node that has not
// reported to the placement driver counts as absent: if it had responded to the probe, directly or
// through another node, it would be reported as cut off.
func presenceOf(n *adminpb.NodeStatus) presence {
	switch {
	case n.GetRefused() != "":
		return absent
	case n.GetCutOff() || n.GetComingBack() || n.GetDiskStalled():
		return uncertain
	case n.GetLive():
		return present
	}
	return absent
}

// Liveness records which nodes can take part in their Raft groups. Unlisted nodes cannot.
type Liveness map[uint64]presence

// LacksQuorum reports whether a range certainly has no quorum.
func (l Liveness) LacksQuorum(d *metapb.RangeDescriptor) bool { return quorum(d, l) == absent }

// NewLiveness derives the liveness of the nodes in a status reply.
func NewLiveness(nodes []*adminpb.NodeStatus) Liveness {
	all := make(Liveness, len(nodes))
	for _, n := range nodes {
		all[n.GetNode().GetNodeId()] = presenceOf(n)
	}
	return all
}

// quorum determines whether a majority of a range's voters is present.
func quorum(d *metapb.RangeDescriptor, at map[uint64]presence) presence {
	for _, level := range []presence{present, uncertain} {
		if recovery.HasQuorum(d, func(node uint64) bool { return at[node] >= level }) {
			return level
		}
	}
	return absent
}

// availability summarizes which ranges can serve requests, based on whether they have a quorum.
type availability struct {
	lost      uint64 // ranges without a quorum
	uncertain uint64 // ranges that may or may not have a quorum
	gap       bool   // some keys belong to no known range
	unknown   bool   // some ranges' replica locations are unknown
}

// ListTimeout bounds each call that lists ranges, on short links.
const ListTimeout = time.Second

// checkAvailability checks every range's quorum. It skips the check if all nodes are live and no
// problem is reported.
func checkAvailability(
	ctx context.Context, admin adminpb.AdminClient, r *adminpb.StatusReply, timeout time.Duration,
) (found availability) {
	at, well := NewLiveness(r.GetNodes()), len(r.GetProblems()) == 0 && !r.GetCollecting()
	for _, n := range r.GetNodes() {
		well = well && (at[n.GetNode().GetNodeId()] == present ||
			n.GetStanding() == metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED)
	}
	if well {
		return availability{}
	}
	tally, gap, err := tallyRanges(ctx, admin, r.GetCollecting(), timeout)
	if err != nil || len(tally.GetSets()) == 0 {
		// The placement driver is unreachable, possibly after a loss of quorum. Fall back to the
		// node's own replicas.
		tally = tallyLocalRanges(ctx, admin, timeout)
		found.unknown = rangesearch.Total(tally) < r.GetRanges()
	}
	for _, set := range tally.GetSets() {
		switch quorum(&metapb.RangeDescriptor{Replicas: set.GetReplicas()}, at) {
		case absent:
			found.lost += set.GetRanges()
		case uncertain:
			found.uncertain += set.GetRanges()
		}
	}
	found.gap = gap
	return found
}

// tallyRanges counts all ranges by replica set, and reports whether they leave a gap. It ignores
// gaps while a new placement driver is collecting reports, because they are expected then.
func tallyRanges(
	ctx context.Context, admin adminpb.AdminClient, collecting bool, timeout time.Duration,
) (tally *adminpb.RangeTally, gap bool, err error) {
	page := func(request *adminpb.ListRangesRequest) (*adminpb.ListRangesReply, error) {
		ctx, cancel := context.WithTimeout(ctx, timeout)
		defer cancel()
		request.NoWait = !collecting
		return admin.ListRanges(ctx, request)
	}
	err = ops.AwaitNoGaps(ctx, func() (bool, error) {
		reply, err := ops.SearchRanges(&adminpb.RangeSearch{}, page)
		tally = reply.GetTally()
		gap = err == nil && !collecting && hasGap(tally)
		return gap, err
	})
	return tally, gap, err
}

// hasGap reports whether some keys belong to none of the ranges, if there are any. If the system
// range is missing, it checks only the user keys: that range is available, since the placement
// driver has responded.
func hasGap(t *adminpb.RangeTally) bool {
	if len(t.GetSets()) == 0 {
		return false
	}
	from := []byte{kv.SystemPrefix}
	if bytes.Compare(t.GetStart(), from) > 0 {
		from = []byte{kv.UserPrefix}
	}
	return bytes.Compare(t.GetStart(), from) > 0 || bytes.Compare(t.GetGapEnd(), from) > 0 ||
		bytes.Compare(t.GetEnd(), []byte{kv.EndPrefix}) < 0
}

// tallyLocalRanges counts the ranges that have a replica on the responding node.
func tallyLocalRanges(
	ctx context.Context, admin adminpb.AdminClient, timeout time.Duration,
) *adminpb.RangeTally {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	reply, _ := admin.Lookup(ctx, &adminpb.LookupRequest{ // after an error, none are known
		Start: []byte{kv.SystemPrefix}, End: []byte{kv.EndPrefix},
	})
	search := rangesearch.New(&adminpb.RangeSearch{})
	search.Merge(&adminpb.ListRangesReply{Ranges: reply.GetRanges()})
	return search.Reply().GetTally()
}

// nodeView is one node's view of the cluster.
type nodeView struct {
	reply        *adminpb.StatusReply
	availability availability
}

// missing returns the number of unavailable ranges.
func (a *nodeView) missing() uint64 { return max(a.reply.GetLeaderless(), a.availability.lost) }

// certain reports whether the view shows every range as available, in which case no other node
// needs to be queried.
func (a *nodeView) certain() bool {
	s := a.availability
	return a.reply.GetRanges() > 0 && a.missing() == 0 && s.uncertain == 0 && !s.gap && !s.unknown
}

// betterThan reports whether a is more complete than b or shows more ranges as available.
func (a *nodeView) betterThan(b *nodeView) bool {
	switch {
	case b == nil:
		return true
	case a.reply.GetRanges() == 0 || b.reply.GetRanges() == 0:
		return a.reply.GetRanges() > 0 && b.reply.GetRanges() == 0
	case a.missing() != b.missing():
		return a.missing() < b.missing()
	}
	return a.certain() && !b.certain()
}

// bestStatus queries the endpoints in turn until one reports every range as available, and
// otherwise returns the most complete report. A single node's report is not enough: that node may
// be partitioned from the placement driver, or the driver from the leaders, even though the cluster
// is serving all requests.
func bestStatus(ctx context.Context, c *client.Client, support bool) (best *nodeView, err error) {
	err = c.Admin(ctx, func(ctx context.Context, admin adminpb.AdminClient) error {
		r, err := admin.Status(ctx, &adminpb.StatusRequest{Support: support})
		if err != nil {
			return err
		}
		a := &nodeView{reply: r}
		if r.GetRanges() > 0 {
			a.availability = checkAvailability(ctx, admin, r, ops.Extend(c, ListTimeout))
		}
		if a.betterThan(best) {
			best = a
		}
		if !a.certain() {
			return status.Error(codes.Unavailable, "another node may have a more complete view")
		}
		return nil
	})
	if best != nil {
		return best, nil
	}
	return nil, err
}

// addAvailability counts ranges without a quorum as leaderless, even if a node still reports itself
// as their leader.
func (s *Report) addAvailability(found availability) {
	s.availability = found
	if found.lost == 0 {
		return
	}
	s.Leaderless = max(s.Leaderless, found.lost)
	s.Dormant = min(s.Dormant, s.Ranges-min(s.Ranges, s.Leaderless)) // the driver may not know yet
	s.addProblem(finding.QuorumLost, fmt.Sprintf(
		"%d of %s cannot serve reads or writes: a majority of their replicas is unreachable",
		found.lost, humanize.Plural(s.Ranges, "range")))
}
