package clustercmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/observe"
)

func quotaListCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "ls",
		Short: "List the quotas, and how much of each is used",
		Long: `List the quotas, and how much of each is used. Users who are not cluster administrators see the
prefixes that they can read. flotilla usage also shows the live data and the load.`,
		Example: `  flotilla quota ls`,
		Args:    cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx := ops.AsObserver(cmd.Context())
			return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
				quotas, err := ops.Retry(ctx, ops.Conn{Client: c},
					func(ctx context.Context) ([]observe.Account, error) {
						return observe.FetchQuotas(ctx, c)
					})
				if err != nil {
					return err
				}
				return printQuotas(a, quotas)
			})
		},
	}
}

func printQuotas(a *cli.App, quotas []observe.Account) error {
	if a.IsJSON() {
		return a.PrintJSON(map[string]any{"quotas": quotas})
	}
	if len(quotas) == 0 {
		a.Logf("no prefix that you can read has a quota: an administrator adds one with flotilla quota set")
		return nil
	}
	return a.PrintTable("PREFIX\tQUOTA\tSIZE\tUSED\tSTATE", func(add func(string, ...any)) {
		for _, q := range quotas {
			limit, used := "none", "-"
			if q.Quota > 0 {
				limit = humanize.Bytes(q.Quota)
				used = observe.FormatShare(float64(q.Size) / float64(q.Quota))
			}
			add("%s\t%s\t%s\t%s\t%s", q.Label, limit, humanize.Bytes(q.Size), used,
				humanize.OrDash(q.State))
		}
	})
}
