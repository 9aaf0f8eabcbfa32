package kvcmd

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/internal/humanize"
)

func scanCommand(a *cli.App) *cobra.Command {
	var s cli.SpanFlags
	var limit int
	var reverse, keysOnly bool
	var as cli.ReadTimeFlags
	cmd := &cobra.Command{
		Use:        "scan [PREFIX]",
		SuggestFor: []string{"ls", "list", "keys", "range"},
		Short:      "Print keys and values from one snapshot, in key order",
		Long: `Print keys and values from one snapshot, in key order. Each line has a key, a tab and a value.
Tabs, newlines and backslashes in the data are escaped as \t, \n and \\.

With -o json, each line is an object with key, value and version, or key_b64 and value_b64 for
binary data. It also has key_hex, the form that --hex accepts. The version is a string.`,
		Example: `  flotilla kv scan user/ --limit 10
  flotilla kv scan --start a --end b --reverse -o json
  flotilla kv scan user/ --at 09:30      # as it was this morning`,
		Args: cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := s.Argument(args); err != nil {
				return err
			}
			start, end, _, err := s.Bounds()
			if err != nil {
				return err
			}
			if limit < 0 {
				return cli.Usagef("--limit %d: the limit must not be negative", limit)
			}
			asOf, err := as.Options(time.Now())
			if err != nil {
				return err
			}
			opts := []client.ScanOption{client.WithLimit(limit)}
			for _, o := range asOf {
				opts = append(opts, o)
			}
			if reverse {
				opts = append(opts, client.Reverse())
			}
			if keysOnly {
				opts = append(opts, client.KeysOnly())
			}
			format := escapeForTerminal(a, kvfile.WriteTSV)
			if keysOnly {
				format = escapeForTerminal(a, kvfile.WriteKey)
			}
			if a.IsJSON() {
				format = kvfile.WriteVersioned
			} else if s.Hex {
				format = kvfile.HexKeys(format)
			}
			n, err := scanTo(cmd.Context(), a, a.Stdout, format, start, end, opts)
			if err != nil && n > 0 {
				return fmt.Errorf("%w (%s printed; there may be more)", err, humanize.Plural(n, "key"))
			}
			return err
		},
	}
	s.Register(cmd, "")
	cmd.Flags().IntVar(&limit, "limit", 0, "maximum number of keys to print (0: no limit)")
	cmd.Flags().BoolVar(&reverse, "reverse", false, "print in descending key order")
	cmd.Flags().BoolVar(&keysOnly, "keys-only", false, "print only the keys")
	as.Register(cmd)
	return cmd
}

// scanTo writes a span to out and returns the number of keys. --timeout applies to each page, not
// to the time spent writing.
func scanTo(
	ctx context.Context, a *cli.App, out io.Writer, write kvfile.RowWriter, start, end []byte,
	opts []client.ScanOption,
) (n int64, err error) {
	c, release, err := a.Acquire(ctx)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, release()) }()
	w := bufio.NewWriterSize(out, cli.OutputBuffer)
	opts = append(opts, client.WithPageTimeout(a.Timeout))
	clock := a.ClusterClock(c)
	for row, err := range c.Scan(ctx, start, end, opts...) {
		if err == nil && a.IsJSON() {
			row.Expires, err = clock.TimeOfDay(ctx, row.Expires)
		}
		if err != nil {
			return n, errors.Join(err, w.Flush())
		}
		if err := write(w, row); err != nil {
			return n, fmt.Errorf("write: %w", err)
		}
		n++
	}
	return n, w.Flush()
}
