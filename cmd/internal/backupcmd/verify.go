package backupcmd

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/format"
	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops/record"
)

func verifyCommand(a *cli.App) *cobra.Command {
	var flags TargetFlags
	var withCluster bool
	cmd := &cobra.Command{
		Use:   "verify",
		Short: "Read a whole backup and check it (exit code 1 if it is damaged)",
		Long: `Check the hash and contents of every object, that the log has no holes, and that each base backup
equals the previous one plus the log. The command names every damaged or missing object, and changes
nothing in the backup. A large log is sorted in TMPDIR.

It needs no cluster. However, a backup whose newest log files were deleted looks like one that
stopped earlier. --cluster detects that too, from the checkpoint that the cluster has recorded. If
the present cannot be restored, it also makes flotilla health fail until an agent has taken a new
base backup, or this check passes.`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			ctx := cmd.Context()
			b, damage, err := flags.openDamaged(ctx)
			if err != nil {
				return err
			}
			var opts history.VerifyOptions
			if withCluster {
				if opts, err = recordedCheckpoint(ctx, a, b); err != nil {
					return err
				}
			}
			progress := cli.NewProgress(a.Stderr)
			opts.Progress = func(n int64) { progress.Update("verifying: %s read", humanize.Bytes(n)) }
			report, err := history.Verify(ctx, b, opts)
			progress.Clear()
			if err != nil {
				return err
			}
			if damage != nil {
				problem := history.Problem{Object: format.ConfigName, Err: damage}
				report.Problems = append(report.Problems, problem)
				report.ProblemCount++
			}
			if err = printVerification(a, b, report); withCluster {
				err = errors.Join(err, recordVerification(ctx, a, b, opts, report))
			}
			return err
		},
	}
	flags.Register(cmd)
	cmd.Flags().BoolVar(&withCluster, "cluster", false,
		"also check that the log reaches the checkpoint that the cluster has recorded")
	return cmd
}

func recordedCheckpoint(
	ctx context.Context, a *cli.App, b *format.Backup,
) (opts history.VerifyOptions, err error) {
	err = a.WithClient(ctx, func(ctx context.Context, c *client.Client) error {
		id, err := ClusterID(ctx, c)
		if err == nil {
			err = b.CheckCluster(id)
		}
		if err != nil {
			return err
		}
		r, err := record.New(c).Backup(ctx, b.ID())
		if errors.Is(err, client.ErrNotFound) {
			return errors.New("the cluster has no record of this backup, which has not run or was stopped: omit --cluster")
		}
		if err != nil {
			return err
		}
		if r.Timeline == record.NoTimeline {
			return fmt.Errorf("%w, and the backup holds the other one: flotilla status shows what to do", history.ErrForked)
		}
		timeline, err := strconv.ParseUint(r.Timeline, 16, 64)
		if err != nil {
			return fmt.Errorf("the cluster's record names the invalid timeline %q: omit --cluster", r.Timeline)
		}
		opts.Timeline, opts.Checkpoint = format.Timeline(timeline), r.Checkpoint
		return nil
	})
	return opts, err
}

type problemJSON struct {
	Object string `json:"object"`
	Error  string `json:"error"`
}

type verificationJSON struct {
	backupJSON
	OK           bool           `json:"ok"`
	Objects      int64          `json:"objects"`
	Bytes        int64          `json:"bytes"`
	Compared     int            `json:"bases_compared"`
	Unreferenced int            `json:"unreferenced_parts"`
	Intervals    []intervalJSON `json:"intervals"`
	Problems     []problemJSON  `json:"problems"`
	ProblemCount int            `json:"problem_count"`
	Foreign      []string       `json:"foreign,omitempty"`
	ForeignCount int            `json:"foreign_count"`
}

func printVerification(a *cli.App, b *format.Backup, r *history.Report) error {
	v := verificationJSON{
		backupJSON: describeBackup(b), Objects: r.Objects, Bytes: r.Bytes, Compared: r.Compared,
		Unreferenced: r.Unreferenced, Intervals: []intervalJSON{}, Problems: []problemJSON{},
		ProblemCount: r.ProblemCount, Foreign: r.Foreign, ForeignCount: r.ForeignCount,
	}
	for _, in := range r.Catalog.Intervals() {
		v.Intervals = append(v.Intervals, describeInterval(in))
	}
	for _, p := range r.Problems {
		text := p.Err.Error()
		if e, ok := errors.AsType[*history.MismatchError](p.Err); ok {
			text += "; the first is " + humanize.Key(e.First)
		}
		v.Problems = append(v.Problems, problemJSON{p.Object, text})
	}
	var failure error
	if r.ProblemCount > 0 {
		failure = fmt.Errorf("%w: found %s; put the objects back from a copy if there is one, or else make the present restorable: stop any agent, run flotilla backup run --once --new-timeline, and start the agent again", format.ErrDamaged, humanize.Plural(r.ProblemCount, "problem"))
	} else if len(v.Intervals) == 0 {
		failure = errors.New("the backup has no complete base backup, so nothing can be restored: run flotilla backup run")
	} else { // a restore refuses to choose between two histories
		all := r.Catalog.Timelines
		failure = r.Catalog.Ambiguous(all[len(all)-1], history.Latest)
	}
	if v.OK = failure == nil; a.IsJSON() {
		return errors.Join(a.PrintJSON(v), failure)
	}
	_, err := fmt.Fprint(a.Stdout, v.text())
	return errors.Join(err, failure)
}

func (v *verificationJSON) text() string {
	var out strings.Builder
	for _, p := range v.Problems {
		fmt.Fprintf(&out, "PROBLEM  %s\n", humanize.Printable(p.Error))
	}
	for _, name := range v.Foreign[:min(len(v.Foreign), maxListedWarnings)] {
		fmt.Fprintf(&out, "note: %q is not part of the backup\n", name)
	}
	if more := v.ForeignCount - maxListedWarnings; more > 0 {
		fmt.Fprintf(&out, "note: neither are %s\n", humanize.Plural(more, "other object"))
	}
	if v.Unreferenced > 0 {
		fmt.Fprintf(&out, "note: no base backup uses %s; one is in progress, was interrupted, has expired or has lost its manifest\n", humanize.Plural(v.Unreferenced, "part"))
	}
	if v.OK {
		last := v.Intervals[len(v.Intervals)-1].To.Time.Local().Format(time.DateTime)
		fmt.Fprintf(&out, "OK  checked %s (%s) and compared %s with the log; the last restorable moment is %s\n",
			humanize.Plural(v.Objects, "object"), humanize.Bytes(v.Bytes),
			humanize.Plural(v.Compared, "base backup"), last)
	} else if v.ProblemCount > 0 {
		for _, in := range v.Intervals {
			fmt.Fprintf(&out, "note: the moments from %s to %s (--at %s) need no damaged object\n",
				in.From.Time.Local().Format(time.DateTime),
				in.To.Time.Local().Format(time.DateTime), cli.DecimalString(in.To.Version))
		}
		fmt.Fprintln(&out, "note: for a moment that needs one, flotilla restore --salvage restores what is intact")
	}
	return out.String()
}
