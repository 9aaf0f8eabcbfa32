package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/health"
)

// NodesCommand returns the nodes command.
func NodesCommand(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{Use: "nodes", Short: "List, drain, decommission and invite nodes"})
	cmd.AddCommand(
		nodesLsCommand(a), drainCommand(a), undrainCommand(a), decommissionCommand(a),
	)
	return cmd
}

func nodesLsCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:        "ls",
		SuggestFor: []string{"list"},
		Short:      "List nodes with their state, replicas, leaders, data and load",
		Long: `List the nodes. DATA is the total size of a node's replicas. LOAD is the cost of the ranges that
it leads: CPU time in cores, and bytes read and written per second. For a node that is draining or
being decommissioned, the list also shows what remains to be moved.

If some replicas are dormant, LOADED shows how many a node has in memory, out of its
--max-loaded-replicas. LOADS is how often it has loaded a dormant one, over about a minute.`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				s, err := health.Fetch(ctx, c, false)
				if err != nil {
					return ops.StatusError(err)
				}
				if err := addProgress(ctx, s, c); errors.Is(err, client.ErrUnavailable) {
					a.Logf("cannot determine what remains to be moved: %v", err)
				} else if err != nil {
					return err
				}
				if a.IsJSON() {
					return errors.Join(a.PrintJSON(s.Nodes), incompleteError(s))
				}
				if err := printNodes(a, s.Nodes); err != nil {
					return err
				}
				printProgress(a, s.Nodes)
				return incompleteError(s)
			})
		},
	}
}

// incompleteError returns an error if the responding node cannot reach the placement driver, in
// which case its node list may be incomplete.
func incompleteError(s *health.Report) error {
	if s.Ranges > 0 {
		return nil
	}
	known := fmt.Sprintf("only the responding node, n%d, is known", s.AnsweredBy)
	if len(s.Nodes) > 1 {
		known = fmt.Sprintf("the list includes only the nodes known locally to n%d", s.AnsweredBy)
	}
	return &client.Error{
		Verb: "list the nodes", Kind: client.ErrUnavailable,
		Detail: known + ": " + strings.Join(s.Problems, "; "),
	}
}

// addProgress fills in the progress of any nodes that are draining or being decommissioned.
func addProgress(ctx context.Context, s *health.Report, c *client.Client) error {
	leaving := func(n health.Node) bool {
		return n.Membership == "draining" || n.Membership == "decommissioning"
	}
	if !slices.ContainsFunc(s.Nodes, leaving) {
		return nil
	}
	all, err := fetchProgress(ctx, c)
	if err != nil {
		return err
	}
	for i := range s.Nodes {
		if n := &s.Nodes[i]; leaving(*n) {
			n.Progress = findProgress(all, n.ID)
		}
	}
	return nil
}

// printProgress prints the drain and decommission progress that follows the node table.
func printProgress(a *cli.App, nodes []health.Node) {
	for _, n := range nodes {
		if n.Progress != nil {
			fmt.Fprintf(a.Stdout, "n%d %s: %s\n", n.ID, n.Membership, n.Progress.Remaining())
			for _, why := range n.Progress.Stuck {
				fmt.Fprintf(a.Stdout, "   stuck: %s\n", why)
			}
		}
	}
}

// nodeState returns the node's STATE column.
func nodeState(n *health.Node) string {
	state := "live"
	switch {
	case n.Decommissioned():
		return health.Decommissioned
	case !n.Live:
		state = strings.Replace(n.DownReason(), "silent for", "silent", 1)
	case n.ReadOnly:
		state = "read-only"
	case n.CatchingUp():
		state = "live, catching up"
	}
	if n.Membership != "active" && n.Membership != "" {
		state += ", " + n.Membership
	}
	return state
}

// nodeLoad returns the node's LOAD column: the cost of the ranges that it leads.
func nodeLoad(n *health.Node) string {
	return fmt.Sprintf("%.2f cores, %s/s", float64(n.CPUMicros)/1e6,
		humanize.Bytes(int64(n.BytesWritten+n.BytesRead)))
}

// nodeDormancy returns the node's LOADED, DORMANT and LOADS columns.
func nodeDormancy(n *health.Node) string {
	z := n.Dormancy
	if z == nil || !n.Live {
		return "-\t-\t-"
	}
	loaded := fmt.Sprint(z.Loaded)
	if z.Limit != nil {
		loaded += fmt.Sprintf(" of %d", *z.Limit)
	}
	return fmt.Sprintf("%s\t%d\t%.1f/s", loaded, z.Dormant, z.LoadsPerSecond)
}

// printNodes prints the node table. It has further columns if any node has a locality, or dormant
// replicas.
func printNodes(a *cli.App, nodes []health.Node) error {
	located := slices.ContainsFunc(nodes, func(n health.Node) bool { return len(n.Locality) > 0 })
	header := "NODE\tADDRESS\tHTTP\tSTATE\tREPLICAS\tLEADERS\tDATA\tLOAD\tDISK FREE\tVERSION"
	if located {
		header += "\tLOCALITY"
	}
	dormant := slices.ContainsFunc(nodes, func(n health.Node) bool {
		return n.Live && n.Dormancy != nil && n.Dormancy.Dormant > 0
	})
	if dormant {
		header += "\tLOADED\tDORMANT\tLOADS"
	}
	encrypted := slices.ContainsFunc(nodes, func(n health.Node) bool { return n.StoreKeyID != "" })
	if encrypted {
		header += "\tSTORE KEY"
	}
	return a.PrintTable(header, func(add func(string, ...any)) {
		for _, n := range nodes {
			free, optional := "-", ""
			if n.DiskBytes > 0 {
				free = fmt.Sprintf("%s of %s", humanize.Bytes(int64(n.DiskFreeBytes)),
					humanize.Bytes(int64(n.DiskBytes)))
			}
			if located {
				optional = "\t" + humanize.OrDash(strings.Join(n.Locality, ","))
			}
			if dormant {
				optional += "\t" + nodeDormancy(&n)
			}
			if encrypted {
				optional += "\t" + humanize.OrDash(n.StoreKeyID)
			}
			add("n%d\t%s\t%s\t%s\t%d\t%d\t%s\t%s\t%s\t%s%s", n.ID, n.Address,
				humanize.OrDash(n.HTTPAddress), nodeState(&n), n.Replicas, n.Leaders,
				humanize.Bytes(int64(n.ReplicaBytes)), nodeLoad(&n), free,
				humanize.OrDash(n.Version), optional)
		}
	})
}
