package clustercmd

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/clockstep"
)

// ClockCommand returns the clock command.
func ClockCommand(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{Use: "clock", Short: "Correct the cluster time"})
	cmd.AddCommand(stepCommand(a, clockstep.Advance, &cobra.Command{
		Use:   "advance",
		Short: "Add time that passed while the machines were asleep, paused or off",
		Long: `Move the cluster time forward to the system clocks, by time that has really passed. Check first
that they are right, because the cluster time can never go back. Every node must be running.

Keys that were due in that time expire. A TTL that was set after the system clocks jumped keeps
its remaining time. If the clocks were only slow, use "flotilla clock sync".`,
	}), stepCommand(a, clockstep.Run, &cobra.Command{
		Use:   "sync",
		Short: "Move the cluster time forward to the system clocks",
		Long: `Move the cluster time forward after the nodes' system clocks were set forward. Check first that
they are right, because the cluster time can never go back. Every node must be running.

Each key with a TTL is rewritten, so that it keeps its remaining time. Writes with a TTL wait
until all keys have been scanned. Old versions and backups age by the size of the step. If the
time has really passed, use "flotilla clock advance".`,
	}))
	return cmd
}

// stepFunc is clockstep.Run or clockstep.Advance.
type stepFunc func(ctx context.Context, c *client.Client, d, timeout time.Duration) (int, error)

func stepCommand(a *cli.App, run stepFunc, cmd *cobra.Command) *cobra.Command {
	cmd.Args = cli.ExactArgs(0)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		c, release, err := a.Acquire(cmd.Context())
		if err != nil {
			return err
		}
		return errors.Join(syncClock(cmd.Context(), a, c, run), release())
	}
	return cmd
}

func unfinishedSync(err error) error {
	if err = ops.StatusError(err); errors.Is(err, client.ErrDenied) {
		return err
	}
	return fmt.Errorf("%w; run the command again to finish", err)
}

func syncClock(ctx context.Context, a *cli.App, c *client.Client, run stepFunc) error {
	r, err := a.ClusterClock(c).Report(ctx)
	step, keys := -time.Duration(r.GetSkewMillis())*time.Millisecond, 0
	rounded, result := step.Round(time.Second), "the cluster time agrees with the system clocks"
	switch {
	case err != nil:
		return err
	case step <= 0:
		late, err := clockstep.Forget(ctx, c, a.Timeout)
		if err != nil {
			return unfinishedSync(err)
		}
		if late > 0 {
			a.Logf("the keys that an interrupted run has rewritten expire %v late, because the cluster time was not moved: set their TTLs again", late.Round(time.Second))
		}
		if step < 0 {
			return fmt.Errorf(`the cluster time is %v ahead of the system clocks and cannot go back: it slows down by itself, and "flotilla status" shows for how long`, -rounded)
		}
	default:
		a.Logf("moving expiries, and then the cluster time, forward by %v", rounded)
		if keys, err = run(ctx, c, step, a.Timeout); err != nil {
			return unfinishedSync(err)
		}
		result = fmt.Sprintf("moved the cluster time and the expiry of %s forward by %v",
			humanize.Plural(keys, "key"), rounded)
	}
	if a.IsJSON() {
		return a.PrintJSON(map[string]any{"step_seconds": step.Seconds(), "keys": keys})
	}
	_, err = fmt.Fprintln(a.Stdout, result)
	return err
}
