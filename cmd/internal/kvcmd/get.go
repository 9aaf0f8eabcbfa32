package kvcmd

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

func getCommand(a *cli.App) *cobra.Command {
	var raw, inHex bool
	var as cli.ReadTimeFlags
	cmd := &cobra.Command{
		Use:   "get KEY...",
		Short: "Print a key's value (exit code 3 if the key does not exist)",
		Long: `Print the value of one key, or several keys and values in the format of kv scan. If a key does
not exist, the others are still printed and the exit code is 3. With -o json, a key with a TTL
has the time at which it expires.`,
		Example: `  flotilla kv get hello
  flotilla kv get user/1 user/2 -o json
  flotilla kv get hello --at 5m          # as it was five minutes ago
  flotilla kv get --hex 00ff`,
		Args: cli.RangeArgs(1, cli.UnlimitedArgs),
		RunE: func(cmd *cobra.Command, args []string) error {
			keys, err := cli.ParseKeys(args, inHex)
			if err != nil {
				return err
			}
			asOf, err := as.Options(time.Now())
			if err != nil {
				return err
			}
			var opts []client.GetOption
			for _, o := range asOf {
				opts = append(opts, o)
			}
			if len(keys) > 1 {
				if raw {
					return cli.Usagef("--raw takes only one key, because it prints no separator between values")
				}
				return getAll(cmd.Context(), a, keys, inHex, opts)
			}
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				r, err := c.Get(ctx, keys[0], opts...)
				switch {
				case err != nil:
					return err
				case a.IsJSON():
					record := kvfile.NewRecord(keys[0], r.Value, r.Version)
					record.Expires.Time, err = a.ClusterClock(c).TimeOfDay(ctx, r.Expires)
					if err != nil {
						return err
					}
					return a.PrintJSON(record)
				case raw:
					_, err = a.Stdout.Write(r.Value)
				case cli.IsTerminal(a.Stdout):
					_, err = fmt.Fprintln(a.Stdout, humanize.Printable(string(r.Value)))
				default:
					_, err = fmt.Fprintf(a.Stdout, "%s\n", r.Value)
				}
				return err
			})
		},
	}
	cmd.Flags().BoolVar(&raw, "raw", false, "print the value unchanged, without a trailing newline")
	as.Register(cmd)
	cli.HexFlag(cmd, &inHex)
	return cmd
}

// getAll prints several keys in the format of kv scan, in the order of the arguments.
func getAll(
	ctx context.Context, a *cli.App, keys [][]byte, inHex bool, opts []client.GetOption,
) error {
	write := escapeForTerminal(a, kvfile.WriteTSV)
	if a.IsJSON() {
		write = kvfile.WriteVersioned
	} else if inHex {
		write = kvfile.HexKeys(write)
	}
	return a.WithProgress(ctx, func(ctx context.Context, c *client.Client, keepAlive func()) error {
		w, clock := bufio.NewWriter(a.Stdout), a.ClusterClock(c)
		var missing []string
		for _, key := range keys {
			r, err := c.Get(ctx, key, opts...)
			if err == nil && a.IsJSON() {
				r.Expires, err = clock.TimeOfDay(ctx, r.Expires)
			}
			keepAlive()
			switch {
			case errors.Is(err, client.ErrNotFound):
				missing = append(missing, strconv.Quote(string(key)))
			case err == nil:
				err = write(w, client.KeyValue{
					Key: key, Value: r.Value, Version: r.Version, Expires: r.Expires,
				})
				fallthrough
			default:
				if err != nil {
					return errors.Join(err, w.Flush())
				}
			}
		}
		if err := w.Flush(); err != nil || len(missing) == 0 {
			return err
		}
		return fmt.Errorf("%w: %s of %d: %s", client.ErrNotFound, humanize.Plural(int64(len(missing)), "key"),
			len(keys), joinTruncated(missing))
	})
}

const maxListedKeys = 10

func joinTruncated(all []string) string {
	if len(all) > maxListedKeys {
		return strings.Join(all[:maxListedKeys], ", ") + " and others"
	}
	return strings.Join(all, ", ")
}
