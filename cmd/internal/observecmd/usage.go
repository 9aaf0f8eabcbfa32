package observecmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/observe"
	"github.com/flotilla-kv/flotilla/placement/meta"
)

func usageCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "usage",
		Short: "Show the size, quota and load of prefixes and etcd keyspaces",
		Long: `Show the size and the load of each prefix that has a quota or a placement rule, and of each etcd
keyspace. The figures come from the ranges' statistics, so no data is read.

SIZE counts toward the quota. It is that of one replica, uncompressed, with the old versions that
have not been garbage collected. LIVE estimates the current keys and values. CPU is in cores. Users
who are not cluster administrators see the prefixes that they can read.`,
		Example: `  flotilla quota set ads/ none
  flotilla usage`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx := ops.AsObserver(cmd.Context())
			ctx = ops.PrefetchKeyspaces(ctx)
			return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
				all, err := ops.Retry(ctx, ops.Conn{Client: c},
					func(ctx context.Context) (*observe.Usage, error) {
						return observe.FetchUsage(ctx, c)
					})
				if err != nil {
					return err
				}
				if a.IsJSON() {
					return a.PrintJSON(all)
				}
				return printUsage(a, all.Accounts)
			})
		},
	}
}

func printUsage(a *cli.App, all []observe.Account) (err error) {
	const header = "PREFIX\tSIZE\tLIVE\tQUOTA\tREADS/S\tWRITES/S\tCPU\tSTATE"
	if len(all) > 0 {
		err = a.PrintTable(header, func(add func(string, ...any)) {
			for _, u := range all {
				quota := "-"
				if u.Quota > 0 {
					quota = humanize.Bytes(u.Quota)
				}
				add("%s\t%s\t%s\t%s\t%s\t%s\t%.2f\t%s", u.Label, humanize.Bytes(u.Size),
					humanize.Bytes(u.Live), quota, observe.FormatRate(u.Reads),
					observe.FormatRate(u.Writes), u.CPU, humanize.OrDash(u.State))
			}
		})
	}
	if len(all) == 0 || all[0].Keyspace != "" {
		a.Logf(`no prefix that you can read is measured: an administrator adds one with "flotilla quota set PREFIX none", or with a size in place of none`)
	}
	for _, u := range all {
		if u.ShortHistory && u.State != observe.StateFull {
			a.Logf("%s keeps old versions for only a minute, to stay within its quota or that of a shorter prefix", u.Label)
		}
		if u.Held != "" && (u.ShortHistory || meta.IsNearlyFull(u.Size, u.Quota)) {
			a.Logf("%s: deleting frees no space yet, because %s", u.Label, u.Held)
		}
	}
	return err
}
