package clustercmd

import (
	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func decommissionCommand(a *cli.App) *cobra.Command {
	w := membershipChange{app: a, want: metapb.NodeStanding_NODE_STANDING_DECOMMISSIONING}
	cmd := &cobra.Command{
		Use:        "decommission NODE...",
		SuggestFor: []string{"delete", "remove", "rm"},
		Short:      "Move all replicas off nodes and remove the nodes permanently",
		Long: `Move all leaders and replicas off the given nodes, to other nodes that the placement rules allow.
Once a node holds no replicas it is decommissioned: the cluster no longer counts it, and it can
only rejoin as a new node with an empty data directory. Dead nodes can be decommissioned too.

The request is rejected, and no node is changed, if data would be lost or if too few nodes would
remain for a rule's replica count. Draining and dead nodes do not count as remaining.

` + membershipHelp,
		Example: `  flotilla nodes decommission n4 n5
  flotilla nodes decommission n3 --no-wait`,
		Args: atLeastOneNode,
		RunE: func(cmd *cobra.Command, args []string) error { return w.run(cmd.Context(), args) },
	}
	w.flags(cmd)
	return cmd
}
