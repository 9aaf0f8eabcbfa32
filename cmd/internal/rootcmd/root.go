package rootcmd

import (
	"context"
	"io"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/authcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/backupcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/clustercmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/complete"
	"github.com/flotilla-kv/flotilla/cmd/internal/consolecmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/contextcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/democmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/etcdcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/lockcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/lockscmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/observecmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/recovercmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/shellcmd"
)

// Run executes a command line and returns its exit code.
func Run(ctx context.Context, args []string, in io.Reader, out, errOut io.Writer) int {
	a := &cli.App{Stdin: in, Stdout: out, Stderr: errOut}
	root := Command(a)
	complete.Install(root, a, args)
	return a.Execute(backupcmd.WarnOnRetry(ctx, a), root, args)
}

const rootHelp = `flotilla is the command-line client for a Flotilla cluster.

Node addresses come from the first of these that is set: --endpoints or --context,
FLOTILLA_ENDPOINTS, FLOTILLA_CONTEXT, the file .cluster/endpoints in or above the current directory,
the current context (see flotilla context), this machine's packaged node, or 127.0.0.1:7001. Every
global flag can also be set as an environment variable, FLOTILLA_<FLAG>. Data goes to stdout and
messages go to stderr. You can omit the word kv, as in "flotilla get hello".

Exit codes:
  0  success        4  conflict: a condition did not hold
  1  error          5  unavailable: the cluster did not serve the request
  2  usage error    6  outcome unknown: the change may have been applied
  3  not found      7  permission denied
                   10  unhealthy (health only)`

// Command returns the root of the command tree.
func Command(a *cli.App) *cobra.Command {
	root := &cobra.Command{
		Use:   "flotilla",
		Short: "Command-line client for a Flotilla cluster",
		Long:  rootHelp,
		Example: `  flotilla kv put hello world
  flotilla kv scan --prefix user/ -o json
  flotilla status
  flotilla health --wait 30s
  flotilla nodes drain n2
  flotilla placement explain user/7`,
		SilenceUsage:  true,
		SilenceErrors: true,
	}
	a.Bind(root)
	cli.Group(root)
	nodes, ranges := clustercmd.NodesCommand(a), clustercmd.RangesCommand(a)
	nodes.AddCommand(authcmd.InviteCommand(a))
	ranges.AddCommand(
		recovercmd.DivergedCommand(a), cli.HiddenAlias(recovercmd.DivergedCommand(a), "contested"),
		recovercmd.RecoverCommand(a), cli.HiddenAlias(recovercmd.RecoverCommand(a), "settle"),
	)
	root.AddCommand(
		kvcmd.KVCommand(a), kvcmd.TxnCommand(a), kvcmd.SessionCommand(a),
		clustercmd.StatusCommand(a), clustercmd.HealthCommand(a), clustercmd.PlacementCommand(a),
		nodes, ranges, authcmd.CertCommand(a), authcmd.AccessCommand(a), etcdcmd.Command(a),
		backupcmd.Command(a), backupcmd.RestoreCommand(a), versionCommand(a),
		clustercmd.ClockCommand(a),
	)
	root.AddCommand(lockscmd.Command(a), clustercmd.UpgradeCommand(a))
	root.AddCommand(consolecmd.Command(a))
	root.AddCommand(observecmd.Commands(a)...)
	root.AddCommand(contextcmd.Command(a), shellcmd.Command(a, Command), lockcmd.Command(a))
	root.AddCommand(kvcmd.Shortcuts(a)...)
	root.AddCommand(recovercmd.ClusterCommand(a))
	root.AddCommand(democmd.Command(a))
	root.Version = readVersion().String()
	root.SetVersionTemplate("{{.Version}}\n")
	return root
}
