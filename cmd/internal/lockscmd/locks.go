// Package lockscmd implements "flotilla locks".
package lockscmd

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/browse"
	"github.com/flotilla-kv/flotilla/ops/observe"
)

// Command returns the locks command.
func Command(a *cli.App) *cobra.Command {
	var inHex, breaks bool
	cmd := &cobra.Command{
		Use:   "locks [PREFIX]",
		Short: "List locks and elections with their holders and waiters",
		Long: `List the locks and elections that are held, most contended first, or only those whose names begin
with PREFIX. This covers "flotilla lock", the Go client's recipes, and etcd locks and elections in
keyspaces. A transaction's locks are brief; "flotilla slow" shows the requests that waited for them.

A lock is released when its holder dies. If a live holder never releases it, stop that process, or
pass the lock on with --break NAME. "flotilla session end SESSION", and in a keyspace "etcdctl lease
revoke LEASE", release all locks of the holder. It may keep working until its next keep-alive.

A time with ≤ includes the holder's wait for the lock. At most 200 locks are listed, each with its
first 20 waiters.`,
		Example: `  flotilla locks
  flotilla locks jobs/ -o json
  flotilla locks --break jobs/nightly`,
		Args: cli.RangeArgs(0, 1),
		RunE: func(cmd *cobra.Command, args []string) error {
			prefix, err := cli.ParseKey(strings.Join(args, ""), inHex)
			if err != nil {
				return err
			}
			if breaks {
				return breakLock(cmd.Context(), a, prefix)
			}
			ctx := ops.AsObserver(cmd.Context())
			c, release, err := a.Acquire(ctx)
			if err != nil {
				return err
			}
			report, err := observe.ListLocksUntilIdle(ctx, c, browse.New(c), prefix, a.Timeout)
			if err := errors.Join(ops.StatusError(err), release()); err != nil {
				return err
			}
			if a.IsJSON() {
				return a.PrintJSON(report)
			}
			return printLocks(a, report)
		},
	}
	cmd.Flags().BoolVar(&inHex, "hex", false, "read PREFIX in hex (for binary names)")
	cmd.Flags().BoolVar(&breaks, "break", false, "take the lock or election whose whole name is PREFIX from its holder")
	return cmd
}

func breakLock(ctx context.Context, a *cli.App, name []byte) error {
	if len(name) == 0 {
		return cli.Usagef("--break needs the name of a lock: flotilla locks --break NAME")
	}
	c, release, err := a.Acquire(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, a.Timeout)
	defer cancel()
	if err := errors.Join(observe.BreakLock(ctx, c, name), release()); err != nil {
		return err
	}
	if a.IsJSON() {
		return a.PrintJSON(struct {
			Broken bool `json:"broken"`
		}{true})
	}
	a.Logf("OK  took %q from its holder", name)
	return nil
}

func printLocks(a *cli.App, report *observe.Locks) error {
	defer func() {
		for _, note := range report.Notes {
			a.Logf("note: %s", note)
		}
	}()
	if len(report.Locks) == 0 {
		a.Logf("no locks are held")
		return nil
	}
	err := a.PrintTable("LOCK\tSTATE\tFOR\tSESSION\tCLIENT", func(add func(string, ...any)) {
		for _, l := range report.Locks {
			state := "held"
			if l.Kind == "election" {
				state = "leader"
			}
			add("%s\t%s\t%s\t%s", l.Label, state, l.Held(), describe(l, l.Holder, l.Value))
			for _, w := range l.Waiters {
				waited := "-"
				if !w.Queued.IsZero() {
					waited = humanize.Seconds(max(time.Since(w.Queued), 0).Seconds())
				}
				add("\twaiting\t%s\t%s", waited, describe(l, w, ""))
			}
			if more := l.Waiting - len(l.Waiters); more > 0 {
				add("\twaiting\t-\t%d more\t-", more)
			}
		}
	})
	if l := report.Locks[0]; err == nil {
		where := ""
		if l.Keyspace != "" {
			where = " (in keyspace " + observe.Escape(l.Keyspace) + ")"
		}
		a.Logf("\nIf %s is stuck, stop its holder, or release it with: %s%s", l.Label, l.Release, where)
	}
	return err
}

// describe returns the SESSION and CLIENT cells.
func describe(l observe.Lock, c observe.Contender, value string) string {
	session := humanize.OrDash(c.Session)
	if l.Keyspace != "" {
		session = "lease " + session
	}
	var parts []string
	for _, part := range []string{observe.Escape(c.Name), observe.Escape(c.Process), value} {
		if part != "" {
			parts = append(parts, part)
		}
	}
	return session + "\t" + humanize.OrDash(strings.Join(parts, ", "))
}
