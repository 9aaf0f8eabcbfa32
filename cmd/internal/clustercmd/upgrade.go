package clustercmd

import (
	"context"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/ctxtime"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/health"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// UpgradeCommand returns the upgrade command group.
func UpgradeCommand(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use:   "upgrade",
		Short: "Finish an upgrade",
		Long: `After an upgrade, nodes can go back to the previous release until you finalize the upgrade.
flotilla status names the oldest release that they can go back to.`,
	})
	cmd.AddCommand(&cobra.Command{
		Use:   "finalize",
		Short: "Enable all stored formats of the nodes' release",
		Long: `Enable all stored formats of the release that the nodes run. Releases without those formats then
refuse the nodes' data directories. This cannot be undone.

All nodes must be live and run the same release, and a cluster with certificates must have an
access list. Repeating the command is harmless.`,
		Example: "  flotilla upgrade finalize",
		Args:    cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				return finalizeUpgrade(ctx, a, c)
			})
		},
	})
	return cmd
}

func finalizeUpgrade(ctx context.Context, a *cli.App, c *client.Client) error {
	s, err := health.Fetch(ctx, c, false)
	if err != nil {
		return ops.StatusError(err)
	}
	if err := checkUpgraded(s.Nodes); err != nil {
		return err
	}
	reply, err := ops.Call(ctx, c, adminpb.UpgradeClient.Finalize, &adminpb.FinalizeRequest{})
	if err != nil {
		return err
	}
	if err := awaitVersionStored(ctx, c, s, reply.GetClusterVersion()); err != nil {
		return err
	}
	if a.IsJSON() {
		return a.PrintJSON(map[string]any{
			"cluster_version": reply.GetClusterVersion(), "oldest_release": reply.GetOldestRelease(),
		})
	}
	a.Logf("OK  the upgrade is finalized: %s",
		rollbackText(s.Nodes, reply.GetOldestRelease(), reply.GetClusterVersion()))
	return nil
}

// awaitVersionStored waits until the data directory of every node has the cluster version. Before
// that, an older release could still open it.
func awaitVersionStored(
	ctx context.Context, c *client.Client, s *health.Report, version uint64,
) error {
	var cause error
	for {
		err := s.CheckVersionStored(ctx, c.Admin, version)
		if err == nil {
			return nil
		}
		if cause == nil || ctx.Err() == nil { // the deadline's own error would hide the cause
			cause = err
		}
		if ctxtime.Sleep(ctx, ops.RetryDelay) != nil {
			return ops.Errorf(client.ErrUnavailable, "the cluster version is raised to %d, but not every node has confirmed it: %v; check flotilla status, and repeat the command", version, cause)
		}
	}
}

// checkUpgraded returns an error unless all nodes are known to run the same release. A node that is
// down may be in the middle of a rollback.
func checkUpgraded(nodes []health.Node) error {
	var firstID uint64
	var first string
	for _, n := range nodes {
		switch {
		case n.Decommissioned():
		case !n.Live:
			return fmt.Errorf("cannot finalize the upgrade while n%d is %s: start or decommission it", n.ID, n.DownReason())
		case firstID == 0:
			firstID, first = n.ID, n.Version
		case n.Version != first:
			return fmt.Errorf("cannot finalize the upgrade while n%d runs %q and n%d runs %q: upgrade every node first", firstID, first, n.ID, n.Version)
		}
	}
	return nil
}

// rollbackText offers the oldest possible release only if some node runs another one.
func rollbackText(nodes []health.Node, oldestRelease string, clusterVersion uint64) string {
	format := "nodes cannot go back to a release before %s (cluster version %d)"
	if slices.ContainsFunc(nodes, func(n health.Node) bool {
		return !n.Decommissioned() && n.Version != "" && n.Version != oldestRelease
	}) {
		format = "nodes can go back to release %s (cluster version %d)"
	}
	return fmt.Sprintf(format, strings.TrimPrefix(oldestRelease, "v"), clusterVersion)
}
