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
	var toEnd bool
	cmd := &cobra.Command{
		Use:        "del [KEY...]",
		SuggestFor: []string{"delete", "remove", "rm"},
		Short:      "Delete keys or a span of keys",
		Long: `Delete the given keys, or all keys in a span. --start without --end selects every key from --start
onward. On a terminal you must confirm this with --to-end; in a script the command deletes the
keys and prints a note.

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
			open := s.Start != "" && s.End == ""
			switch {
			case toEnd && !open:
				return cli.Usagef("--to-end requires --start and cannot be combined with --end")
			case open && !toEnd && cli.IsTerminal(a.Stdin) && cli.IsTerminal(a.Stderr):
				return cli.Usagef("this would delete every key from %q onward: add --end KEY, or --to-end to confirm", start)
			case open && !toEnd:
				a.Logf("note   deleting every key from %q onward, because --end is missing (--to-end silences this note)", start)
			}
			return deleteSpan(cmd.Context(), a, start, end)
		},
	}
	s.Register(cmd, "delete")
	cmd.Flags().BoolVar(&toEnd, "to-end", false, "with --start, confirm deleting through the last key")
	return cmd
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
