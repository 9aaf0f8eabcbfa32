package kvcmd

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/cmd/internal/kvfile"
)

func watchCommand(a *cli.App) *cobra.Command {
	var s cli.SpanFlags
	var after uint64
	var progress bool
	var cluster string
	cmd := &cobra.Command{
		Use:   "watch [KEY]",
		Short: "Stream the changes to a key or span",
		Long: `Print each change to a key or span, in order and exactly once, until interrupted. Each line is
tab-separated: put, key and value, or del and key. Tabs, newlines and backslashes in the data are
escaped as \t, \n and \\. With -o json, each line is an object in the format of kv scan, with
"deleted": true for a deletion.

By default the watch starts at the current time. To resume an earlier watch, pass --after the
"after" field of its last JSON line or, without JSON, the version that it printed when it was
interrupted. If it stopped partway through a transaction's writes, they are all printed again.
Nodes retain changes for --gc-window (10 minutes). If the requested changes have been garbage
collected, the command fails and you must read the keys again.

A version is valid only in its own cluster. If a standby may take over, store the cluster's ID from
flotilla status -o json with the version, and pass it as --cluster.`,
		Example: `  flotilla kv watch config/main
  flotilla kv watch --prefix job/ -o json
  flotilla kv watch --prefix job/ -o json --after 29413071879176192`,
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
				if len(start) == 0 {
					return cli.Usagef("the key is empty")
				}
				end = append(append([]byte{}, start...), 0)
			}
			if progress && !a.IsJSON() {
				return cli.Usagef("--progress requires -o json")
			}
			last, err := runWatch(cmd.Context(), a, start, end, newEventWriter(a, s.Hex), progress,
				cluster, client.Version(after))
			if cmd.Context().Err() != nil { // an interrupt is the normal way to stop
				if last != 0 && !a.IsJSON() {
					a.Logf("to resume this watch, use --after %d", last)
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
	cmd.Flags().Uint64Var(&after, "after", 0,
		"start with the first change after this version (0: start now)")
	cmd.Flags().StringVar(&cluster, "cluster", "", "fail unless the cluster has this ID")
	cmd.Flags().BoolVar(&progress, "progress", false,
		"with -o json, print keyless records with the latest --after version while idle")
	return cmd
}

// eventWriter prints a change. resume is the --after value with which a new watch can continue
// without missing any later change.
type eventWriter func(w *bufio.Writer, e client.Event, resume client.Version) error

// runWatch prints the changes to a span until ctx ends, and returns the last version that it
// printed completely. --timeout applies only to starting the watch, which then survives cluster
// outages.
func runWatch(
	ctx context.Context, a *cli.App, start, end []byte, write eventWriter, progress bool,
	cluster string, after client.Version,
) (last client.Version, err error) {
	c, release, err := a.Acquire(ctx)
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, release()) }()
	if cluster != "" && !strings.EqualFold(cluster, c.ClusterID()) {
		return 0, fmt.Errorf("the cluster's ID is %s, not %s, so it may lack changes that you have seen: read the keys again, or check --endpoints", c.ClusterID(), cluster)
	}
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := time.AfterFunc(a.Timeout, func() { cancel(context.DeadlineExceeded) })
	defer timeout.Stop()
	w, clock := bufio.NewWriter(a.Stdout), a.ClusterClock(c)
	for batch, err := range c.Watch(ctx, start, end, client.After(after)) {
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
			if err := write(w, e, resume); err != nil {
				return last, err
			}
		}
		if progress && len(batch.Events) == 0 {
			r := kvfile.Record{
				Version: batch.Version, VersionString: cli.DecimalString(batch.Version),
				After: batch.Version, AfterString: cli.DecimalString(batch.Version),
			}
			if err := kvfile.EncodeRecord(w, r); err != nil {
				return last, err
			}
		}
		if err := w.Flush(); err != nil {
			return last, err
		}
		last = batch.Version
	}
	return last, nil
}

// newEventWriter returns the writer for the selected output format.
func newEventWriter(a *cli.App, inHex bool) eventWriter {
	if a.IsJSON() {
		return func(w *bufio.Writer, e client.Event, resume client.Version) error {
			r := kvfile.NewRecord(e.Key, e.Value, e.Version)
			r.Expires.Time = e.Expires
			r.Deleted, r.After, r.AfterString = e.Deleted, resume, cli.DecimalString(resume)
			return kvfile.EncodeRecord(w, r)
		}
	}
	put, del := escapeForTerminal(a, kvfile.WriteTSV), escapeForTerminal(a, kvfile.WriteKey)
	if inHex {
		put, del = kvfile.HexKeys(put), kvfile.HexKeys(del)
	}
	return func(w *bufio.Writer, e client.Event, _ client.Version) error {
		row := client.KeyValue{Key: e.Key, Value: e.Value}
		if e.Deleted {
			_, _ = w.WriteString("del\t") // bufio.Writer errors are sticky
			return del(w, row)
		}
		_, _ = w.WriteString("put\t")
		return put(w, row)
	}
}
