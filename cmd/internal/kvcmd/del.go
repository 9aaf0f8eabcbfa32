package kvcmd

import (
	"context"
	"fmt"
	"slices"
	"sync/atomic"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
)

func delCommand(a *cli.App) *cobra.Command {
	var s cli.SpanFlags
	var fromStart, toEnd bool
	cmd := &cobra.Command{
		Use:        "del [KEY...]",
		SuggestFor: []string{"delete", "remove", "rm"},
		Short:      "Delete keys or a span of keys",
		Long: `Delete the given keys, or all keys in a span. A span is --prefix, --all, or two sides: --start or
--from-start, and --end or --to-end.

A span is deleted page by page, not atomically. The command prints the moment before the first
page, with which flotilla restore --undelete brings the keys back from a backup.`,
		Example: `  flotilla kv del hello
  flotilla kv del user/1 user/2
  flotilla kv del --prefix user/
  flotilla kv del --start a --end c`,
		Args: cli.RangeArgs(0, cli.UnlimitedArgs),
		RunE: func(cmd *cobra.Command, args []string) error {
			start, end, given, err := s.Bounds()
			if err != nil {
				return err
			}
			if sided := s.Start != "" || s.End != "" || fromStart || toEnd; sided {
				if err := checkSides(s.Start != "", s.End != "", fromStart, toEnd); err != nil {
					return err
				}
			}
			if given == (len(args) > 0) {
				return cli.Usagef("specify either KEY arguments or a span (--prefix, --start, --end or --all)")
			}
			if !given {
				keys, err := cli.ParseKeys(args, s.Hex)
				if err != nil {
					return err
				}
				return deleteAll(ops.Prefetch(cmd.Context(), keys[0]), a, keys)
			}
			if len(start) == 0 {
				start = client.FromStart()
			}
			if len(end) == 0 {
				end = client.ToEnd()
			}
			return deleteSpan(cmd.Context(), a, start, end)
		},
	}
	s.Register(cmd, "delete")
	cmd.Flags().BoolVar(&fromStart, "from-start", false, "with --end, delete from the first key on")
	cmd.Flags().BoolVar(&toEnd, "to-end", false, "with --start, delete through the last key")
	cli.SuggestForEmpty(cmd.Flags(), "prefix", "use --all to delete every key")
	cli.SuggestForEmpty(cmd.Flags(), "start", "use --from-start to delete from the first key on")
	cli.SuggestForEmpty(cmd.Flags(), "end", "use --to-end to delete through the last key")
	return cmd
}

// checkSides requires that each side of a span is either bounded or named as open.
func checkSides(start, end, fromStart, toEnd bool) error {
	switch {
	case fromStart && (start || !end):
		return cli.Usagef("--from-start requires --end and cannot be combined with --start")
	case toEnd && (end || !start):
		return cli.Usagef("--to-end requires --start and cannot be combined with --end")
	case !start && !fromStart:
		return cli.Usagef("the span has no start: add --start KEY, or --from-start to delete every key before --end")
	case !end && !toEnd:
		return cli.Usagef("the span has no end: add --end KEY, or --to-end to delete every key from --start onward")
	}
	return nil
}

// deleteAll deletes keys, so that none remains while a later one is gone.
func deleteAll(ctx context.Context, a *cli.App, keys [][]byte) error {
	const keysPerTransaction = 500
	return a.WithProgress(ctx, func(ctx context.Context, c *client.Client, keepAlive func()) error {
		deleted := 0
		for some := range slices.Chunk(keys, keysPerTransaction) {
			version, err := deleteTogether(ctx, c, some)
			if err != nil && len(keys) > 1 {
				err = fmt.Errorf("%w (%d of %d keys deleted)", err, deleted, len(keys))
			}
			if err != nil {
				return err
			}
			keepAlive()
			deleted += len(some)
			for _, key := range some {
				if err := printWrite(a, key, version); err != nil {
					return err
				}
			}
		}
		return nil
	})
}

func deleteTogether(ctx context.Context, c *client.Client, keys [][]byte) (client.Version, error) {
	if len(keys) == 1 {
		return c.Delete(ctx, keys[0])
	}
	var last *client.Tx
	err := c.Txn(ctx, func(tx *client.Tx) error {
		last = tx
		for _, key := range keys {
			tx.Delete(key)
		}
		return nil
	})
	if err != nil {
		return 0, err
	}
	return last.Version(), nil
}

func deleteSpan(ctx context.Context, a *cli.App, start, end []byte) error {
	return a.WithProgress(ctx, func(ctx context.Context, c *client.Client, keepAlive func()) error {
		var deleted atomic.Uint64
		stop := cli.NewProgress(a.Stderr).Poll(func() string {
			return humanize.Plural(deleted.Load(), "key") + " deleted so far"
		})
		n, before, err := bulk.DeleteSpan(ctx, c, start, end, func(keys uint64) {
			deleted.Store(keys)
			keepAlive()
		})
		stop()
		switch {
		case err != nil && n > 0:
			return fmt.Errorf("%w (%s deleted so far); run the command again to finish, or see flotilla backup history --prefix to undo it", err, humanize.Plural(n, "key"))
		case err != nil:
			return err
		case a.IsJSON():
			return a.PrintJSON(struct {
				Deleted int64 `json:"deleted"`
			}{n})
		}
		a.Logf("OK  %s deleted", humanize.Plural(n, "key"))
		if n > 0 {
			a.Logf("    the moment before, for flotilla restore or kv export: --at %d", uint64(before))
		}
		return nil
	})
}
