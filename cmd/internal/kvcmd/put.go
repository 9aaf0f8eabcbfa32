package kvcmd

import (
	"context"
	"fmt"
	"io"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/ops"
)

func putCommand(a *cli.App) *cobra.Command {
	var inHex bool
	var ttl cli.TTLFlag
	cmd := &cobra.Command{
		Use:        "put KEY VALUE",
		SuggestFor: []string{"set", "write"},
		Short:      "Write a value; if VALUE is -, read it from stdin",
		Example: `  flotilla kv put hello world
  flotilla kv put session/42 ada --ttl 30m
  flotilla kv put photo - < photo.jpg`,
		Args: cli.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			key, err := cli.ParseKey(args[0], inHex)
			if err != nil {
				return err
			}
			opts, err := ttl.Options()
			if err != nil {
				return err
			}
			value, err := readValue(a, args[1])
			if err != nil {
				return err
			}
			ctx := ops.Prefetch(cmd.Context(), key)
			return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
				version, err := c.PutWith(ctx, key, value, opts...)
				if err != nil {
					return err
				}
				return printWrite(a, key, version)
			})
		},
	}
	ttl.Register(cmd, ttlHelp)
	ttl.RegisterKeep()
	cli.HexFlag(cmd, &inHex)
	cli.AllowNegativeNumbers(cmd)
	return cmd
}

const ttlHelp = "delete the key after this `duration`, such as 30s, 15m or 7d (default: never, even if the key had a TTL)"

// maxStdinValue limits a value read from stdin. Nodes enforce a lower limit.
const maxStdinValue = 32 << 20

// readValue returns arg, or the contents of stdin if arg is "-".
func readValue(a *cli.App, arg string) ([]byte, error) {
	if arg != "-" {
		return []byte(arg), nil
	}
	value, err := io.ReadAll(io.LimitReader(a.Stdin, maxStdinValue+1))
	if err == nil && len(value) > maxStdinValue {
		err = fmt.Errorf("the value exceeds %d bytes", maxStdinValue)
	}
	if err != nil {
		return nil, fmt.Errorf("read the value from stdin: %w", err)
	}
	return value, nil
}

// printWrite prints the version of a successful write.
func printWrite(a *cli.App, key []byte, version client.Version) error {
	if a.IsJSON() {
		return a.PrintJSON(kvfile.NewRecord(key, nil, version))
	}
	a.Logf("OK  version %d", version)
	return nil
}
