package observecmd

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops/observe"
)

func slowCommand(a *cli.App) *cobra.Command {
	var f filters
	var opts observe.SlowOptions
	cmd := &cobra.Command{
		Use:   "slow",
		Short: "Show slow requests, and where each spent its time",
		Long: `Show the requests that took longer than the nodes' --slow-request, newest first. The time of each
is divided into stages, and MOSTLY names the longest:

  queue      backpressure, rate limits, and waiting for a worker
  lock wait  waiting for transactions and other writes to the same keys
  raft       waiting for a quorum or a leader
  fsync      waiting for the leader's own disk
  apply      applying the write, or reading the data
  forward    etcd only: reaching the leader on another node

If a request stepped over many deleted keys, MOSTLY shows their number in place of apply.`,
		Example: `  flotilla slow
  flotilla slow --since 5m --slowest -n 5
  flotilla slow --node n2 --min 500ms`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := f.parse(); err != nil {
				return err
			}
			if opts.Min < 0 {
				return cli.Usagef("--min %v: the duration must not be negative", opts.Min)
			}
			opts.Limit, opts.Since, opts.Node = f.limit, f.sinceTime, f.nodeID
			return show(cmd.Context(), a, (*observe.Observer).Slow, opts, printSlow)
		},
	}
	f.addLimit(cmd, 20, "requests")
	f.addSince(cmd)
	cmd.Flags().StringVar(&f.node, "node", "", "only the requests on this node")
	cmd.Flags().DurationVar(&opts.Min, "min", 0, "only requests that took at least this long")
	cmd.Flags().BoolVar(&opts.Slowest, "slowest", false, "sort by duration instead of time")
	return cmd
}

func printSlow(a *cli.App, s *observe.Slow) error {
	switch {
	case len(s.Requests) > 0:
	case s.Threshold == 0:
		a.Logf("the slow-request log is off: start the nodes with --slow-request DURATION")
		return nil
	default:
		a.Logf("no slow requests: nodes log those that take at least %s", duration(s.Threshold))
		return nil
	}
	const header = "TIME\tNODE\tTOOK\tMOSTLY\tQUEUE\tLOCK\tRAFT\tFSYNC\tAPPLY\tFORWARD\tOPERATION\tRESULT\tCLIENT\tKEY"
	err := a.PrintTable(header, func(add func(string, ...any)) {
		for _, r := range s.Requests {
			st := r.Stages
			add("%s\tn%d\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s", clock(r.Time), r.Node,
				duration(r.Seconds), dominantCell(r), duration(st.Queue), duration(st.LockWait),
				duration(st.Raft), duration(st.Fsync), duration(st.Apply), duration(st.Forward),
				cell(r.Operation), cell(r.Result), cell(clientName(r.User, r.Address)), keyCell(r))
		}
	})
	if stage, share := s.Dominant, s.DominantShare(); err == nil && stage != "" {
		_, err = fmt.Fprintf(a.Stdout, "\n%s (%d shown), with %s of the time in %s:\n%s\n",
			humanize.Plural(s.Matched, "slow request"), len(s.Requests), observe.FormatShare(share),
			stage, observe.ExplainStage(stage))
	}
	return err
}

func dominantCell(r observe.SlowRequest) string {
	if r.Dominant == observe.StageDeletedKeys {
		return humanize.Plural(r.DeletedKeys, "deleted key")
	}
	return cell(r.Dominant)
}

func clientName(user, address string) string {
	if user == "" || address == "" {
		return user + address
	}
	return user + "@" + address
}

func keyCell(r observe.SlowRequest) string {
	switch {
	case r.KeyHidden:
		return "(hidden)"
	case r.Key == nil:
		return "-"
	case r.Keys > 1:
		return fmt.Sprintf("%s and %d more", r.Key.Label, r.Keys-1)
	}
	return r.Key.Label
}
