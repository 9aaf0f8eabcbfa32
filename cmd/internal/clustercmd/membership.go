package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

const membershipHelp = `The command waits and shows the progress. If you interrupt it, the cluster continues, and running
it again resumes the display. It fails if nothing has moved for --stuck-after and the placement
driver reports a reason.`

func fetchProgress(ctx context.Context, c *client.Client) ([]health.Progress, error) {
	r, err := ops.Call(ctx, c, adminpb.AdminClient.Nodes, &adminpb.NodesRequest{})
	if err != nil {
		return nil, err
	}
	all := []health.Progress{}
	for _, p := range r.GetNodes() {
		all = append(all, health.NewProgress(p))
	}
	if len(all) == 0 { // every cluster has at least one node
		return nil, &client.Error{
			Verb: "list the nodes", Kind: client.ErrUnavailable,
			Detail: "the placement driver is moving to another node",
		}
	}
	return all, nil
}

func findProgress(all []health.Progress, node uint64) *health.Progress {
	i := slices.IndexFunc(all, func(p health.Progress) bool { return p.Node == node })
	if i < 0 {
		return nil
	}
	return &all[i]
}

// membershipChange requests a membership state for some nodes and waits until they reach it.
type membershipChange struct {
	app        *cli.App
	want       metapb.NodeStanding
	noWait     bool
	interval   time.Duration
	stuckAfter time.Duration

	nodes        []uint64
	lastProgress map[uint64]time.Time // when each node last made progress
	// each node's remaining leaders and replicas as of lastProgress
	minLeft map[uint64]uint64
}

func (w *membershipChange) flags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&w.noWait, "no-wait", false, "start the change and return without waiting")
	cmd.Flags().DurationVar(&w.interval, "interval", 500*time.Millisecond,
		"how often to poll for progress")
	cmd.Flags().DurationVar(&w.stuckAfter, "stuck-after", time.Minute,
		"give up if nothing has moved for this long and the placement driver reports a reason")
}

func (w *membershipChange) run(ctx context.Context, args []string) (err error) {
	if w.nodes, err = cli.ParseNodeIDs(args); err != nil {
		return err
	}
	if w.interval <= 0 || w.stuckAfter < 0 {
		return cli.Usagef("--interval must be positive, and --stuck-after must not be negative")
	}
	w.lastProgress, w.minLeft = map[uint64]time.Time{}, map[uint64]uint64{}
	var last []health.Progress
	err = w.app.WithProgress(ctx, func(
		ctx context.Context, c *client.Client, keepAlive func(),
	) (err error) {
		if last, err = w.begin(ctx, c); err != nil || w.noWait {
			return err
		}
		if !allDone(last) {
			last, err = w.wait(ctx, c, keepAlive)
		}
		return err
	})
	if ctx.Err() != nil && len(last) > 0 {
		return errors.New("interrupted: the change continues in the cluster; run the same command to follow it, or flotilla nodes undrain to cancel it")
	}
	if err != nil {
		return err
	}
	return printMembership(w.app, last)
}

// begin requests the membership state for the nodes that do not have it yet.
func (w *membershipChange) begin(ctx context.Context, c *client.Client) ([]health.Progress, error) {
	now, err := fetchProgress(ctx, c)
	if err != nil {
		return nil, err
	}
	var todo []uint64
	for _, id := range w.nodes {
		if p := findProgress(now, id); p == nil || p.Membership != health.MembershipName(w.want) &&
			!w.past(p) {
			todo = append(todo, id)
		}
	}
	set, err := setMembership(ctx, w.app, c, todo, w.want)
	if err != nil {
		return nil, err
	}
	return w.selected(append(set, now...)), nil
}

// past reports whether a node has already moved past the requested state: decommissioning was
// requested and the node is decommissioned.
func (w *membershipChange) past(p *health.Progress) bool {
	return p.Membership == health.Decommissioned &&
		w.want == metapb.NodeStanding_NODE_STANDING_DECOMMISSIONING
}

// selected returns the first report for each requested node, in command-line order.
func (w *membershipChange) selected(all []health.Progress) []health.Progress {
	var selected []health.Progress
	for _, id := range w.nodes {
		if p := findProgress(all, id); p != nil {
			selected = append(selected, *p)
		}
	}
	return selected
}

func allDone(all []health.Progress) bool {
	return !slices.ContainsFunc(all, func(p health.Progress) bool { return !p.Done() })
}

// wait polls until all nodes are done or stuck.
func (w *membershipChange) wait(
	ctx context.Context, c *client.Client, keepAlive func(),
) (selected []health.Progress, err error) {
	show := progressBars{cli.NewProgress(w.app.Stderr), map[uint64]string{}}
	defer show.Keep()
	err = poll(ctx, "watch nodes", w.interval, keepAlive, func() ([]health.Progress, error) {
		return fetchProgress(ctx, c)
	}, func(now []health.Progress) (bool, error) {
		selected = w.selected(now)
		if err := w.check(selected); err != nil {
			return false, err
		}
		show.draw(selected)
		if allDone(selected) {
			return true, nil
		}
		return false, w.stuck(selected, time.Now())
	})
	return selected, err
}

// check returns an error if another user has changed a node's membership state.
func (w *membershipChange) check(selected []health.Progress) error {
	for _, id := range w.nodes {
		p := findProgress(selected, id)
		switch {
		case p == nil:
			return fmt.Errorf("n%d has left the cluster", id)
		case p.Membership != health.MembershipName(w.want) && !w.past(p):
			return fmt.Errorf("n%d is now %s: its state was changed by another request", id, p.Membership)
		}
	}
	return nil
}

// stuck returns an error if none of the unfinished nodes has made progress for --stuck-after and
// the placement driver reports why each one is stuck.
func (w *membershipChange) stuck(selected []health.Progress, now time.Time) error {
	var reasons []string
	moves := false
	for _, p := range selected { // visit every node, to update its progress time
		if p.Done() {
			continue
		}
		left := uint64(p.LeadersLeft) + uint64(p.ReplicasLeft)
		if p.Unknown { // an unknown count must not be mistaken for progress
			left = math.MaxUint64
		}
		if lowest, seen := w.minLeft[p.Node]; !seen || left < lowest || len(p.Stuck) == 0 {
			w.minLeft[p.Node], w.lastProgress[p.Node] = left, now
		}
		moves = moves || now.Sub(w.lastProgress[p.Node]) < w.stuckAfter || len(p.Stuck) == 0
		reasons = append(reasons, fmt.Sprintf("n%d is stuck with %s: %s", p.Node, p.Remaining(),
			strings.Join(p.Stuck, "; ")))
	}
	if moves || len(reasons) == 0 {
		return nil
	}
	return errors.New(strings.Join(reasons, "; ") +
		" (the change resumes once this is resolved; flotilla nodes undrain cancels it)")
}

func atLeastOneNode(cmd *cobra.Command, args []string) error {
	return cli.RangeArgs(1, maxNodeArgs)(cmd, args)
}

// maxNodeArgs is the maximum number of nodes that one command changes.
const maxNodeArgs = 100

// setMembership atomically sets the membership state of the nodes.
func setMembership(
	ctx context.Context, a *cli.App, c *client.Client, nodes []uint64, want metapb.NodeStanding,
) (all []health.Progress, err error) {
	request := &adminpb.SetStandingRequest{Standing: want}
	switch len(nodes) {
	case 0:
		return nil, nil
	case 1:
		request.NodeId = nodes[0]
	default:
		request.NodeIds = nodes
	}
	r, err := ops.Call(ctx, c, adminpb.AdminClient.SetStanding, request)
	if err != nil {
		return nil, err
	}
	if len(nodes) == 1 {
		return []health.Progress{health.NewProgress(r.GetNode())}, nil
	}
	for _, n := range r.GetNodes() {
		all = append(all, health.NewProgress(n))
	}
	return all, nil
}

// printMembership prints each node's membership state, as text or as one JSON object per line.
func printMembership(a *cli.App, all []health.Progress) error {
	for _, p := range all {
		if a.IsJSON() {
			if err := a.PrintJSON(p); err != nil {
				return err
			}
			continue
		}
		switch {
		case p.Membership == "draining" && p.Done():
			a.Logf("OK  n%d is drained: it leads no range", p.Node)
		case p.Done():
			a.Logf("OK  n%d is %s", p.Node, p.Membership)
		default:
			a.Logf("OK  n%d is %s: %s", p.Node, p.Membership, p.Remaining())
		}
	}
	return nil
}
