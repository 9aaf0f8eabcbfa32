package kvcmd

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/ops"
)

func casCommand(a *cli.App) *cobra.Command {
	var value, valueSet = "", "if-value"
	var version uint64
	var absent, exists, remove, inHex bool
	var ttl cli.TTLFlag
	cmd := &cobra.Command{
		Use:   "cas KEY [VALUE]",
		Short: "Compare and swap: write a value if a condition holds (exit code 4 if not)",
		Example: `  flotilla kv cas lock me --if-absent --ttl 30s
  flotilla kv cas counter 8 --if-value 7
  flotilla kv cas lock --if-value me --delete`,
		Args: cli.RangeArgs(1, 2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if remove == (len(args) == 2) {
				return cli.Usagef("specify either a VALUE or --delete")
			}
			key, err := cli.ParseKey(args[0], inHex)
			if err != nil {
				return err
			}
			var opts []client.CompareOption
			flags := cmd.Flags()
			if flags.Changed(valueSet) {
				opts = append(opts, client.IfValue([]byte(value)))
			}
			if flags.Changed("if-version") {
				opts = append(opts, client.IfVersion(client.Version(version)))
			}
			if absent {
				opts = append(opts, client.IfAbsent())
			}
			if exists {
				opts = append(opts, client.IfExists())
			}
			if len(opts) != 1 {
				return cli.Usagef("specify exactly one of --if-value, --if-version, --if-absent and --if-exists")
			}
			expiry, err := ttl.Options()
			if err != nil {
				return err
			}
			opts = append(opts, expiry...)
			var next []byte
			if remove {
				opts = append(opts, client.ThenDelete())
			} else if next, err = readValue(a, args[1]); err != nil {
				return err
			}
			ctx := ops.Prefetch(cmd.Context(), key)
			return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
				v, err := c.CompareAndSwap(ctx, key, nil, next, opts...)
				if err != nil {
					return err
				}
				return printWrite(a, key, v)
			})
		},
	}
	cmd.Flags().StringVar(&value, valueSet, "", "write only if the key has this value")
	cli.AllowEmpty(cmd.Flags(), valueSet) // the key must then have an empty value
	cmd.Flags().Uint64Var(&version, "if-version", 0, "write only if the key has this version")
	cmd.Flags().BoolVar(&absent, "if-absent", false, "write only if the key does not exist")
	cmd.Flags().BoolVar(&exists, "if-exists", false, "write only if the key exists")
	cmd.Flags().BoolVar(&remove, "delete", false, "delete the key instead of writing a value")
	ttl.Register(cmd, ttlHelp)
	ttl.RegisterKeep()
	cli.HexFlag(cmd, &inHex)
	cli.AllowNegativeNumbers(cmd)
	return cmd
}
