package kvcmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
)

func expireCommand(a *cli.App) *cobra.Command {
	var inHex bool
	cmd := &cobra.Command{
		Use:   "expire KEY TTL",
		Short: "Change or remove a key's TTL, and keep its value",
		Long: `Make an existing key expire after TTL, such as 30s, 15m or 7d, or remove its expiry if TTL is
"never". The value stays the same, but gets a new version. If the key does not exist, the exit code
is 3. To change the value and keep the expiry, use kv put --keep-ttl.`,
		Example: `  flotilla kv expire session/42 30m
  flotilla kv expire session/42 never`,
		Args: cli.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			key, err := cli.ParseKey(args[0], inHex)
			if err != nil {
				return err
			}
			var opts []client.CompareOption
			if ttl, ok := humanize.ParseTTL(args[1]); ok {
				opts = append(opts, client.TTL(ttl))
			} else if args[1] != "never" {
				return cli.Usagef("invalid TTL %q: give a positive duration from 1ms to 90 years, such as 30s, 15m or 7d, or \"never\"", args[1])
			}
			ctx := ops.Prefetch(cmd.Context(), key)
			return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
				version, err := c.SetTTL(ctx, key, opts...)
				if err != nil {
					return err
				}
				return printWrite(a, key, version)
			})
		},
	}
	cli.HexFlag(cmd, &inHex)
	cli.AllowNegativeNumbers(cmd)
	return cmd
}
