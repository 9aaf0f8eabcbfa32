package kvcmd

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
)

func getCommand(a *cli.App) *cobra.Command {
	var raw, inHex bool
	var as cli.ReadTimeFlags
	cmd := &cobra.Command{
		Use:        "get KEY...",
		SuggestFor: []string{"cat", "read"},
		Short:      "Print a key's value (exit code 3 if the key does not exist)",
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
			ctx := ops.Prefetch(cmd.Context(), slices.MinFunc(keys, bytes.Compare))
			if len(keys) > 1 {
				if raw {
					return cli.Usagef("--raw takes only one key, because it prints no separator between values")
				}
				return getAll(ctx, a, keys, inHex, opts)
			}
			return a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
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
		for some := range slices.Chunk(keys, argsInFlight) {
			get := readAhead(ctx, c, some, opts, a.Timeout/2)
			for i, key := range some {
				r, err := get(i)
				if err == nil && a.IsJSON() {
					r.Expires, err = clock.TimeOfDay(ctx, r.Expires)
				}
				keepAlive()
				if errors.Is(err, client.ErrNotFound) {
					missing = append(missing, strconv.Quote(string(key)))
					continue
				}
				if err == nil {
					err = write(w, client.KeyValue{
						Key: key, Value: r.Value, Version: r.Version, Expires: r.Expires,
					})
				}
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

// readAhead reads keys concurrently, and returns a function that gives the result for each.
//
// A script may get a flag and then the data that was written before it, so no key may be read at an
// earlier time than the one before it. Current values therefore come from one snapshot. After an
// error or the timeout, the function gets each key when it is called, so that the keys before a
// failure are still printed.
func readAhead(
	ctx context.Context, c *client.Client, keys [][]byte, opts []client.GetOption,
	timeout time.Duration,
) (get func(i int) (client.Result, error)) {
	ahead, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	var results []client.Result
	var errs []error
	if len(opts) == 0 {
		var err error
		results, err = c.GetAll(ahead, keys...)
		errs = []error{err}
	} else {
		results, errs = inParallel(keys,
			func(key []byte) (client.Result, error) { return c.Get(ahead, key, opts...) })
	}
	failed := func(err error) bool { return err != nil && !errors.Is(err, client.ErrNotFound) }
	if slices.ContainsFunc(errs, failed) {
		return func(i int) (client.Result, error) { return c.Get(ctx, keys[i], opts...) }
	}
	return func(i int) (client.Result, error) {
		if results[i].Version == 0 {
			return results[i], client.ErrNotFound
		}
		return results[i], nil
	}
}
