package kvcmd

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
	"github.com/flotilla-kv/flotilla/ops"
)

const watchHelp = `Print each change to a key or span, in order and exactly once, until interrupted. Each line is
tab-separated: put, key and value, or del and key. Tabs, newlines and backslashes in the data are
escaped as \t, \n and \\. With -o json, each line is an object in the format of kv scan, with
"deleted": true for a deletion.

By default the watch starts at the current time. To resume an earlier watch, pass --after the
"after" field of its last JSON line or, without JSON, the position that it printed when it was
interrupted. If it stopped partway through a transaction's writes, they are all printed again.
Nodes retain changes for --gc-window (10 minutes). If the requested changes have been garbage
collected, the command fails and you must read the keys again.

Another cluster, such as a promoted standby, refuses a position. --after-version reads the history
above a version instead.`

func watchCommand(a *cli.App) *cobra.Command {
	var s cli.SpanFlags
	var after string
	var version uint64
	var progress bool
	cmd := &cobra.Command{
		Use:   "watch [KEY]",
		Short: "Stream the changes to a key or span",
		Long:  watchHelp,
		Example: `  flotilla kv watch config/main
  flotilla kv watch --prefix job/ -o json
  flotilla kv watch --prefix job/ -o json --after 5c1e0f6a9b2d4e73-068b0d2f1a3c0000`,
		Args: cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			start, end, given, err := s.Bounds()
			if err != nil {
				return err
			}
			if given == (len(args) > 0) {
				return cli.Usagef("specify either a KEY or a span (--prefix, --start, --end or --all)")
			}
			if !given {
				if start, err = cli.ParseKey(args[0], s.Hex); err != nil {
					return err
				}
				end = append(append([]byte{}, start...), 0)
			}
			if progress && !a.IsJSON() {
				return cli.Usagef("--progress requires -o json")
			}
			if err := cli.CheckAfter(cmd.Flags().Changed, after, version); err != nil {
				return err
			}
			var from []client.WatchOption
			if after != "" {
				from = append(from, client.After(client.Position(after)))
			} else if version != 0 {
				from = append(from, client.AfterVersion(client.Version(version)))
			}
			write := newEventWriter(a, s.Hex)
			last, err := runWatch(cmd.Context(), a, start, end, write, progress, from)
			if cmd.Context().Err() != nil { // an interrupt is the normal way to stop
				if last != "" && !a.IsJSON() {
					a.Logf("to resume this watch, use --after %s", last)
				}
				return nil
			}
			if errors.Is(err, client.ErrTooOld) {
				return fmt.Errorf("%w; flotilla backup changes reads older changes from a backup", err)
			}
			return err
		},
	}
	s.Register(cmd, "watch")
	cmd.Flags().StringVar(&after, "after", "", "resume after this `position` of an earlier watch")
	cmd.Flags().Uint64Var(&version, "after-version", 0, "start with the changes above this `version`")
	cmd.Flags().BoolVar(&progress, "progress", false,
		"with -o json, print keyless records with the latest position while idle")
	return cmd
}

// eventWriter prints a change. resume is the --after value with which a new watch can continue
// without missing any later change.
type eventWriter func(w *bufio.Writer, e client.Event, resume client.Position) error

// runWatch prints the changes to a span until ctx ends, and returns the last position that it
// printed completely. --timeout applies only to starting the watch, which then survives cluster
// outages.
func runWatch(
	ctx context.Context, a *cli.App, start, end []byte, write eventWriter, progress bool,
	from []client.WatchOption,
) (last client.Position, err error) {
	c, release, err := a.Acquire(ctx)
	if err != nil {
		return "", err
	}
	defer func() { err = errors.Join(err, release()) }()
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := time.AfterFunc(a.Timeout, func() { cancel(context.DeadlineExceeded) })
	defer timeout.Stop()
	w, clock := bufio.NewWriter(a.Stdout), a.ClusterClock(c)
	for batch, err := range c.Watch(ctx, start, end, from...) {
		timeout.Stop()
		if err != nil {
			return last, err
		}
		for i, e := range batch.Events {
			resume := e.Version
			if i+1 < len(batch.Events) && batch.Events[i+1].Version == e.Version {
				resume--
			}
			if a.IsJSON() {
				e.Expires = clock.Display(ctx, e.Expires)
			}
			if err := write(w, e, ops.PositionAfter(c, resume)); err != nil {
				return last, err
			}
		}
		if progress && len(batch.Events) == 0 {
			r := kvfile.Record{Version: batch.Version, After: batch.Position}
			if err := kvfile.EncodeRecord(w, r); err != nil {
				return last, err
			}
		}
		if err := w.Flush(); err != nil {
			return last, err
		}
		last = batch.Position
	}
	return last, nil
}

// newEventWriter returns the writer for the selected output format.
func newEventWriter(a *cli.App, inHex bool) eventWriter {
	if a.IsJSON() {
		return func(w *bufio.Writer, e client.Event, resume client.Position) error {
			r := kvfile.NewRecord(e.Key, e.Value, e.Version)
			r.Expires.Time = e.Expires
			r.Deleted, r.After = e.Deleted, resume
			return kvfile.EncodeRecord(w, r)
		}
	}
	put, del := escapeForTerminal(a, kvfile.WriteTSV), escapeForTerminal(a, kvfile.WriteKey)
	if inHex {
		put, del = kvfile.HexKeys(put), kvfile.HexKeys(del)
	}
	return func(w *bufio.Writer, e client.Event, _ client.Position) error {
		row := client.KeyValue{Key: e.Key, Value: e.Value}
		if e.Deleted {
			_, _ = w.WriteString("del\t") // bufio.Writer errors are sticky
			return del(w, row)
		}
		_, _ = w.WriteString("put\t")
		return put(w, row)
	}
}
