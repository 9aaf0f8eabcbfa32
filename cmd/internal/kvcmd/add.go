package kvcmd

import (
	"context"
	"fmt"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/cmd/internal/txnscript"
	"github.com/flotilla-kv/flotilla/ops"
)

func addCommand(a *cli.App) *cobra.Command {
	var inHex bool
	var ttl cli.TTLFlag
	cmd := &cobra.Command{
		Use:        "add KEY [DELTA]",
		SuggestFor: []string{"incr"},
		Short:      "Add to a counter atomically, and print the sum",
		Long: `Add DELTA to a counter atomically, and print the sum. DELTA may be negative, and defaults to 1. A
counter is a key whose value is a decimal integer, and a missing key counts as 0. If the value is
not an integer, or the sum does not fit into 64 bits, nothing is written and the exit code is 4.

A counter keeps its expiry. --ttl applies only if the counter is missing or has no expiry, so the
first addition starts the window of a rate limit.`,
		Example: `  flotilla kv add visits
  flotilla kv add stock/apples -3
  flotilla kv add requests/ann --ttl 1m`,
		Args: cli.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			key, err := cli.ParseKey(args[0], inHex)
			if err != nil {
				return err
			}
			opts, err := ttl.Options()
			if err != nil {
				return err
			}
			delta, err := txnscript.ParseDelta(args[1:])
			if err != nil {
				return err
			}
			ctx := ops.Prefetch(cmd.Context(), key)
			return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
				sum, err := c.AddWith(ctx, key, delta, opts...)
				switch {
				case err != nil:
					return err
				case a.IsJSON():
					return a.PrintJSON(kvfile.NewRecord(key, strconv.AppendInt(nil, sum, 10), 0))
				}
				_, err = fmt.Fprintln(a.Stdout, sum)
				return err
			})
		},
	}
	ttl.Register(cmd, "delete the counter after this `duration`, unless it already has an expiry")
	cli.HexFlag(cmd, &inHex)
	cli.AllowNegativeNumbers(cmd)
	return cmd
}
