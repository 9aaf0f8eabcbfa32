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
	var s cli.ScanFlags
	var as cli.ReadTimeFlags
	cmd := &cobra.Command{
		Use:        "scan [PREFIX]",
		SuggestFor: []string{"ls", "list", "keys", "range"},
		Short:      "Print keys and values from one snapshot, in key order",
		Long: `Print keys and values from one snapshot, in key order. Each line has a key, a tab and a value.
Tabs, newlines and backslashes in the data are escaped as \t, \n and \\.

With -o json, each line is an object with key, value and version, or key_b64 and value_b64 for
binary data. It also has key_hex, the form that --hex accepts. The version is a string.

With --delimiter, the keys that have the delimiter after PREFIX are printed as one common prefix
each, without a tab, or with is_prefix in JSON. It counts as one key, however many are below it.`,
		Example: `  flotilla kv scan user/ --limit 10
  flotilla kv scan --start a --end b --reverse -o json
  flotilla kv scan photos/ --delimiter / --limit 100 --start-after photos/2019/
  flotilla kv scan user/ --at 09:30      # as it was this morning`,
		Args: cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			start, end, opts, err := s.Scan(args)
			if err != nil {
				return err
			}
			asOf, err := as.Options(time.Now())
			if err != nil {
				return err
			}
			for _, o := range asOf {
				opts = append(opts, o)
			}
			format := escapeForTerminal(a, kvfile.WriteTSV)
			if s.KeysOnly {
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
	s.Register(cmd)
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
