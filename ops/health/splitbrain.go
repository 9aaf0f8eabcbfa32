package health

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Nodes detect a split brain only when its two sides can reach each other. A client may reach both
// sides before then, so the health check also probes every endpoint that is not a live member of
// the responding cluster.

// probeTimeout bounds the connection to such an endpoint, which usually belongs to a dead node.
const probeTimeout = 300 * time.Millisecond

// Dialer opens a client that uses only the given endpoint.
type Dialer func(ctx context.Context, endpoint string) (*client.Client, error)

// CheckEndpoints adds a problem for each endpoint that is served by a second cluster. It also
// notes the nodes that answer the caller although the cluster considers them down. c is the client
// that has fetched the report.
func (s *Report) CheckEndpoints(
	ctx context.Context, c *client.Client, endpoints []string, dial Dialer,
) {
	if len(endpoints) < 2 {
		return
	}
	problems := make([]string, len(endpoints))
	answered := make([]*adminpb.StatusReply, len(endpoints))
	var wg sync.WaitGroup
	for i, e := range endpoints {
		live := func(n Node) bool { return n.Live && !n.Decommissioned() && n.Address == e }
		if !slices.ContainsFunc(s.Nodes, live) {
			wg.Go(func() {
				other, member := s.statusAt(ctx, e, dial, ops.Extend(c, probeTimeout))
				problems[i], answered[i] = s.secondCluster(e, other), member
			})
		}
	}
	wg.Wait()
	for _, own := range answered {
		s.noteRunning(own)
	}
	for _, p := range problems {
		if p == "" {
			continue
		}
		s.addProblem(finding.SplitBrain, p)
		s.twoClusters = true
		if s.Health == Healthy {
			s.Health = Degraded
		}
	}
	s.diagnose()
}

// noteRunning records the local status of a node that the cluster considers down. own may be nil.
func (s *Report) noteRunning(own *adminpb.StatusReply) {
	for _, n := range own.GetNodes() {
		s.running = append(s.running, own.GetAnsweredBy())
		if awake := n.GetAwakeSeconds(); awake > 0 && awake < finding.SettleAfter.Seconds() {
			s.noteResuming(own.GetAnsweredBy())
		}
	}
}

// statusAt returns the status at one endpoint. It returns nil if the endpoint does not respond or
// is a live member of s under another address. down is the local status of the endpoint's node if
// s lists that node as down.
func (s *Report) statusAt(
	ctx context.Context, endpoint string, dial Dialer, timeout time.Duration,
) (r, down *adminpb.StatusReply) {
	opening, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	c, err := dial(opening, endpoint)
	if err != nil {
		return nil, nil
	}
	defer c.Close() //nolint:errcheck // read-only
	_ = c.Admin(ctx, func(ctx context.Context, admin adminpb.AdminClient) error {
		local, err := admin.Status(ctx, &adminpb.StatusRequest{LocalOnly: true})
		member := func(n Node) bool { return n.Live && n.ID == local.GetAnsweredBy() }
		switch {
		case err != nil:
		case clusterText(local) != s.ClusterID:
			r = local
		case !slices.ContainsFunc(s.Nodes, member):
			down = local
			r, _ = admin.Status(ctx, &adminpb.StatusRequest{}) // a failed probe proves nothing
		}
		return nil
	})
	return r, down
}

// secondCluster describes the other cluster at an endpoint, or returns "".
func (s *Report) secondCluster(endpoint string, other *adminpb.StatusReply) string {
	if other == nil {
		return ""
	}
	if id := clusterText(other); id != s.ClusterID {
		return fmt.Sprintf("two clusters: this status describes %s, but %s belongs to %s, and clients with these endpoints may use either: remove the wrong endpoint, or stop that node",
			s.ClusterID, endpoint, id)
	}
	// It is a split brain if one side has decommissioned a node that is serving on the other. A
	// node is serving if it reaches a placement driver or leads ranges.
	for _, theirs := range other.GetNodes() {
		id := theirs.GetNode().GetNodeId()
		goneThere := theirs.GetStanding() == metapb.NodeStanding_NODE_STANDING_DECOMMISSIONED
		for _, ours := range s.Nodes {
			servesThere := id == other.GetAnsweredBy() &&
				(other.GetRanges() > 0 || theirs.GetLeaders() > 0)
			servesHere := id == s.AnsweredBy && (s.Ranges > 0 || ours.Leaders > 0)
			if ours.ID == id && ours.Decommissioned() != goneThere && ours.Membership != "decommissioning" &&
				(servesThere && ours.Decommissioned() || servesHere && goneThere) {
				return fmt.Sprintf(`split brain: n%d and n%d (%s) are in separate clusters that both accept writes; n%d (%s) was decommissioned: stop it and the other nodes on its side, and keep their data (see "Split brain" in docs/operate/recovery.md)`,
					s.AnsweredBy, other.GetAnsweredBy(), endpoint, id, ours.Address)
			}
		}
	}
	return ""
}

func clusterText(r *adminpb.StatusReply) string { return fmt.Sprintf("%016x", r.GetClusterId()) }
