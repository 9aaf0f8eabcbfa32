package observecmd

import (
	"cmp"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops/observe"
)

func clientsCommand(a *cli.App) *cobra.Command {
	var f filters
	var by string
	cmd := &cobra.Command{
		Use:   "clients [USER]",
		Short: "Show the connected clients with their users and request rates",
		Long: `Show the connected native and etcd clients, busiest first, or only those of one user. A native
client has a connection to each node that it uses. Those on which it has written are added up, and
the others are listed separately. Users who are not cluster administrators see only their own.
NAME is the user agent, which a Go client sets with grpc.WithUserAgent.

With --by user, each user's connections are added up, and those without a user by etcd keyspace.`,
		Example: `  flotilla clients
  flotilla clients --by user
  flotilla clients ann
  flotilla clients --node n2 -o json`,
		Args: cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.parse(); err != nil {
				return err
			}
			table := printClients
			if by == "user" {
				table = func(a *cli.App, all *observe.Clients) error {
					return printUsers(a, all.Users, f.limit)
				}
			} else if by != "client" {
				return cli.Usagef("--by %q: use client or user", by)
			}
			return show(cmd.Context(), a, (*observe.Observer).Clients, observe.ClientsOptions{
				Limit: f.limit, Node: f.nodeID, User: strings.Join(args, ""),
			}, table)
		},
	}
	f.addLimit(cmd, 50, "clients")
	cmd.Flags().StringVar(&f.node, "node", "", "only the connections to this node")
	cmd.Flags().StringVar(&by, "by", "client", "show a row for each client or user")
	return cmd
}

func printUsers(a *cli.App, all []observe.User, limit int) error {
	if len(all) == 0 {
		a.Logf("no connected clients match")
		return nil
	}
	shown := all[:min(cmp.Or(limit, len(all)), len(all))]
	const header = "USER\tCONNECTIONS\tREQUESTS/S\tIN/S\tOUT/S\tIN FLIGHT\tWATCHES"
	err := a.PrintTable(header, func(add func(string, ...any)) {
		for _, u := range shown {
			add("%s\t%d\t%s\t%s\t%s\t%d\t%d", u.Label, u.Connections,
				observe.FormatRate(u.Requests), humanize.Bytes(int64(u.BytesIn)),
				humanize.Bytes(int64(u.BytesOut)), u.InFlight, u.Watches)
		}
	})
	if more := len(all) - len(shown); more > 0 {
		a.Logf("%s not shown: use --limit 0 to see all", humanize.Plural(more, "quieter user"))
	}
	return err
}

func printClients(a *cli.App, all *observe.Clients) error {
	if len(all.Clients) == 0 {
		a.Logf("no connected clients match")
		return nil
	}
	const header = "ADDRESS\tUSER\tPROTOCOL\tNODES\tREQUESTS/S\tSHARE\tIN/S\tOUT/S\tERRORS\tIN FLIGHT\tWATCHES\tAGE\tIDLE\tLATEST\tNAME"
	err := a.PrintTable(header, func(add func(string, ...any)) {
		for _, c := range all.Clients {
			age := max(0, all.Time.Sub(c.Connected).Seconds())
			add("%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%d\t%d\t%d\t%s\t%s\t%s\t%s",
				cell(c.Address), cell(c.User),
				cell(strings.TrimSpace(c.Protocol+" "+c.Keyspace)), humanize.Nodes(c.Nodes, ","),
				observe.FormatRate(c.Requests), observe.FormatShare(c.Share),
				humanize.Bytes(int64(c.BytesIn)), humanize.Bytes(int64(c.BytesOut)), c.TotalErrors,
				c.InFlight, c.Watches, humanize.Seconds(age), humanize.Seconds(c.IdleSeconds),
				cell(c.LastOperation), cell(c.Name))
		}
	})
	if more := all.Matched - len(all.Clients); more > 0 {
		a.Logf("%s not shown: use --limit 0 to see all", humanize.Plural(more, "quieter client"))
	}
	if all.Unlisted > 0 {
		a.Logf("%s not shown, because each node lists only its busiest",
			humanize.Plural(all.Unlisted, "connection"))
	}
	return err
}
