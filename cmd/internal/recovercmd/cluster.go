package recovercmd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/backup/history"
	"github.com/flotilla-kv/flotilla/backup/restore"
	"github.com/flotilla-kv/flotilla/backup/writeback"
	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/backupcmd"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	planner "github.com/flotilla-kv/flotilla/internal/recovery"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/bulk"
	"github.com/flotilla-kv/flotilla/ops/mode"
	"github.com/flotilla-kv/flotilla/ops/rebuild"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// maxRounds limits how often the steps are planned again, after a node has refused one or its reply
// was lost.
const maxRounds = 5

const clusterHelp = `Recover every range that cannot serve because the --gone nodes are permanently lost. If a
majority of each range survives, you do not need this command: see flotilla nodes decommission.

Without --apply, the command changes nothing. It surveys the other nodes, all of which must be
running and should be listed in --endpoints. Check that the plan names them all. It shows the
replica from which each span continues, and the time after which writes to it may be lost.

With --apply and the plan's ID, it carries out that plan, or fails if the plan has changed. It saves
the plan as recovery-ID.json, restarts the ranges, decommissions the gone nodes, and writes back
what the backup has newer, during which the cluster is offline. Until it has finished, the cluster
is not healthy and backups wait.
After an interruption, run the command that flotilla status shows, at any time and on any machine.
--abandon gives the plan up instead, and keeps the data as it is.

The backup is used if --backup or FLOTILLA_BACKUP names one. --no-backup recovers without it.

Never restart the gone nodes with their old data: if they cannot reach this cluster, the result is
a split brain, in which two clusters both accept writes.`

// ClusterCommand returns the recover command.
func ClusterCommand(a *cli.App) *cobra.Command {
	var gone []string
	var abandoned string
	var target backupcmd.TargetFlags
	r := &clusterRecovery{app: a, backupFlags: []string{"--no-backup"}}
	cmd := &cobra.Command{
		Use:   "recover --gone NODES",
		Short: "Recover the cluster after a majority of its nodes are permanently lost",
		Long:  clusterHelp,
		Example: `  flotilla recover --gone n2,n3 --backup s3://acme/prod
  flotilla recover --gone n2,n3 --backup s3://acme/prod --apply 7f3a9c01`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) (err error) {
			ctx := cmd.Context()
			if cmd.Flags().Changed("abandon") {
				return r.abandon(ctx, abandoned)
			}
			if r.declinesBackup && cmd.Flags().Changed("backup") {
				return cli.Usagef("--backup and --no-backup are mutually exclusive")
			}
			if err := r.parse(gone); err != nil {
				return err
			}
			if target.Location() != "" && !r.declinesBackup {
				if r.source.Backup, err = target.OpenForReading(ctx, a); err != nil {
					return unusable(err)
				}
				if r.restoreFlags, err = a.ConnectionFlags(); err != nil {
					return err
				}
				r.backupFlags = target.Args(r.source.Backup.Target().String())
				r.restoreFlags = append(r.restoreFlags, r.backupFlags...)
				if f := cmd.Flag("timeline"); f.Changed {
					r.restoreFlags = append(r.restoreFlags, "--timeline", f.Value.String())
				}
			}
			if err := r.connect(ctx); err != nil {
				return err
			}
			defer func() { err = errors.Join(err, r.nodes.Close()) }()
			return r.run(ctx)
		},
	}
	cmd.Flags().StringSliceVar(&gone, "gone", nil,
		"nodes whose data is permanently lost; they will be decommissioned")
	cmd.Flags().StringVar(&r.approved, "apply", "", "carry out the plan with this ID")
	cmd.Flags().StringVar(&abandoned, "abandon", "",
		"give up the unfinished plan with this ID, although data may be missing")
	cmd.Flags().StringVar(&r.saveDir, "save", ".", "directory in which to save the plan")
	cmd.Flags().StringVar(&r.tempDir, "temp-dir", "",
		"directory in which to sort the backup's log (default $TMPDIR, or /tmp)")
	target.Register(cmd)
	cmd.Flags().BoolVar(&r.declinesBackup, "no-backup", false, "recover without a backup")
	cli.SuggestForEmpty(cmd.Flags(), "backup", "use --no-backup to recover without one")
	return cmd
}

// clusterRecovery is one run of recover.
type clusterRecovery struct {
	app            *cli.App
	nodes          rebuild.Cluster
	approved       string // the ID from --apply
	saveDir        string
	tempDir        string
	source         writeback.Source // its Backup is nil without a backup
	backupFlags    []string         // select the same backup, or none
	declinesBackup bool             // --no-backup
	// restoreFlags name this cluster and this backup, for the suggested restore.
	restoreFlags []string
}

func (r *clusterRecovery) connect(ctx context.Context) (err error) {
	n := &r.nodes
	n.Timeout, n.ConnectTo = r.app.Timeout, r.app.ConnectTo
	if n.Endpoints, _, err = r.app.EndpointList(); err == nil {
		n.Client, err = r.app.Connect(ops.AsObserver(ctx))
	}
	return err
}

func (r *clusterRecovery) parse(gone []string) (err error) {
	for i := range gone {
		gone[i] = strings.ToLower(strings.TrimSpace(gone[i]))
	}
	if r.nodes.Gone, err = cli.ParseNodeIDs(gone); err != nil {
		return err
	}
	r.approved = strings.ToLower(strings.TrimSpace(r.approved))
	if len(r.nodes.Gone) == 0 {
		return cli.Usagef("--gone is required: list the nodes whose data is permanently lost, as in --gone n2,n3 (flotilla status shows which are down)")
	}
	for _, dir := range []string{r.saveDir, cmp.Or(r.tempDir, ".")} {
		if info, err := os.Stat(dir); err != nil || !info.IsDir() {
			return cli.Usagef("%q is not a directory: give --save and --temp-dir existing ones", dir)
		}
	}
	return nil
}

func (r *clusterRecovery) run(ctx context.Context) error {
	p, s, err := r.plan(ctx)
	if err != nil {
		return err
	}
	last := s.Recorded()
	switch {
	case s.Unfinished().GetBackup() != nil && r.source.Backup == nil && !r.declinesBackup:
		return cli.Usagef("the unfinished recovery needs its backup, so nothing was changed: pass --backup or set FLOTILLA_BACKUP, and run: %s", humanize.Printable(planner.FinishCommand(last)))
	case r.approved == "":
		return newReport(p, s).print(r.app)
	case len(p.Plan.GetSpans()) > 0 && r.approved == p.Plan.GetId():
		return r.apply(ctx, p, s)
	case r.approved == last.GetId() && s.Abandoned() != "":
		return conflict(abandonedWarning(s) + " Nothing was changed: run the command without --apply.")
	case len(p.Plan.GetSpans()) > 0:
		return conflict(fmt.Sprintf("the current plan is not %q, so nothing was changed: run the command without --apply to review it, with the same --gone and --backup", r.approved))
	case r.approved == last.GetId() && last.GetAbandoned():
		return conflict(fmt.Sprintf("plan %s was abandoned: get missing data with flotilla restore", r.approved))
	case r.approved != last.GetId():
		return conflict(fmt.Sprintf("there is no plan %q: every range can serve, so there is nothing to recover", r.approved))
	}
	if err := r.nodes.Finish(ctx, s, last); err != nil { // an earlier run may have stopped in it
		return err
	}
	done := newReport(&planner.ClusterPlan{Plan: last, Serving: p.Serving}, s)
	done.restoreFlags = r.restoreFlags
	return done.print(r.app)
}

func conflict(why string) error {
	return &client.Error{Verb: "recover", Kind: client.ErrConflict, Detail: why}
}

// unusable explains an error about the backup that occurs before anything is changed.
func unusable(err error) error {
	if _, ok := errors.AsType[*history.LossError](err); ok {
		err = fmt.Errorf("%w; get it back from a copy, or read what is intact with flotilla restore --salvage", err)
	}
	return fmt.Errorf("cannot use the backup: %w; to recover without it, pass --no-backup", err)
}

// apply carries out an approved plan. Each part can be repeated, and the nodes keep the plan as
// unfinished until all parts are done.
func (r *clusterRecovery) apply(
	ctx context.Context, p *planner.ClusterPlan, s *planner.Survey,
) (err error) {
	plan, report := p.Plan, newReport(p, s)
	report.restoreFlags = r.restoreFlags
	var contents planner.Contents
	state, err := r.source.Open(ctx, plan, r.tempDir)
	if state != nil {
		defer func() { err = errors.Join(err, state.Close()) }()
		contents, err = state.Contents(ctx)
	}
	if err != nil {
		return fmt.Errorf("nothing was changed: %w", unusable(err))
	}
	report.File = filepath.Join(r.saveDir, "recovery-"+plan.GetId()+".json")
	if err := r.save(report); err != nil {
		return fmt.Errorf("nothing was changed: cannot save the plan: %w; choose another directory with --save", err)
	}
	r.app.Logf("saved the plan in %s", report.File)
	if plan.GetStarted() == 0 {
		plan.Started = s.Now()
	}
	plan.Command = fmt.Sprintf("flotilla recover --gone %s --apply %s %s",
		humanize.Nodes(plan.GetGoneNodes(), ","), plan.GetId(), cli.ShellLine(r.backupFlags...))
	m := r.nodes.NewMarker(plan)
	err = m.RenewDuring(ctx, func() (err error) {
		if s, err = r.rebuild(ctx, p, s, contents, m); err == nil {
			r.app.Logf("a second survey shows that every key is served")
			report.Unregistered, err = r.decommission(ctx)
		}
		if err == nil && state != nil {
			report.WrittenBack, err = r.writeBack(ctx, plan, state)
		}
		if err == nil {
			err = r.nodes.CheckRegistered(ctx)
		}
		if err == nil {
			err = r.admitClients(ctx, plan)
		}
		return err
	})
	if err == nil {
		err = r.nodes.Finish(ctx, s, plan)
	}
	if err != nil {
		return fmt.Errorf("the recovery is not finished: %w; do not start %s, and run the command again", err, humanize.Nodes(r.nodes.Gone, " or "))
	}
	report.State = stateFinished
	return report.print(r.app)
}

// recoverMode calls a method of mode.Switch that gives all ranges one mode again, and reports it.
func recoverMode(a *cli.App, c ops.Conn, set func(*mode.Switch) error) error {
	s := mode.New(c)
	if err := set(s); err != nil {
		return fmt.Errorf("restore the cluster's mode: %w", err)
	}
	if r := s.Record(); r.GetStandby() != nil {
		a.Logf("the cluster stays a standby, and needs a new copy: start flotilla standby run again")
	} else if r.Restricted() {
		a.Logf("the cluster stays %s", r.GetWanted().Summary())
	}
	return nil
}

// admitClients returns to the mode from before the recovery. It precedes the end of the plan, so
// that a repeated command does it too. That one's write-back keeps what clients have written.
func (r *clusterRecovery) admitClients(ctx context.Context, plan *adminpb.RecoveryPlan) error {
	if err := restore.CloseUnfinished(ctx, r.nodes.Conn); err != nil {
		return fmt.Errorf("close the prefixes of unfinished restores: %w", err)
	}
	return recoverMode(r.app, r.nodes.Conn,
		func(s *mode.Switch) error { return s.EndRecovery(ctx, plan.GetMode()) })
}

// writeBack takes all ranges offline, and writes the data of state.
func (r *clusterRecovery) writeBack(
	ctx context.Context, plan *adminpb.RecoveryPlan, state *writeback.State,
) (*writeback.Result, error) {
	c, err := r.app.Connect(ops.AsObserver(ctx))
	if err != nil {
		return nil, err
	}
	conn := ops.Conn{Client: c, Timeout: r.app.Timeout}
	if err := mode.New(conn).BeginWriteBack(ctx, plan.GetMode()); err != nil {
		return nil, errors.Join(fmt.Errorf("take the cluster offline: %w", err), c.Close())
	}
	progress := cli.NewProgress(r.app.Stderr)
	done, err := state.Write(ctx, conn, func(n bulk.Counts) {
		progress.Update("writing back: %d keys of this span compared, %d written", n.Rows, n.Written)
	})
	progress.Clear()
	return done, errors.Join(err, c.Close())
}

func (r *clusterRecovery) save(report *report) error {
	f, err := r.app.CreateFile(report.File)
	if err != nil {
		return err
	}
	e := json.NewEncoder(f)
	e.SetEscapeHTML(false)
	e.SetIndent("", "  ")
	return f.Finish(e.Encode(report))
}

// rebuild runs the plan's steps until a survey shows that every key is served, and returns that
// survey.
func (r *clusterRecovery) rebuild(
	ctx context.Context, p *planner.ClusterPlan, s *planner.Survey, contents planner.Contents,
	m *rebuild.Marker,
) (*planner.Survey, error) {
	approved := p.Plan
	members, err := rebuild.MemberRecords(s)
	if err != nil {
		return nil, err
	}
	contents.Records = append(members, contents.Records...)
	slices.SortFunc(contents.Records, func(a, b *adminpb.CopyRow) int {
		return bytes.Compare(a.GetKey(), b.GetKey())
	})
	for round := 1; ; round++ {
		failed := r.nodes.Record(ctx, s, approved)
		for i, phase := range p.Steps(contents) {
			if failed == nil && i == planner.SystemPhases {
				// A cluster that cannot have another marker must still be recoverable.
				if failed = m.Create(ctx); errors.Is(failed, ops.ErrRefused) {
					r.app.Logf("note   add no nodes until the recovery has finished, because range 1 cannot record it: %v", failed)
					failed = nil
				}
			}
			if failed == nil {
				failed = r.nodes.RunSteps(ctx, phase)
			}
		}
		retry := errors.Is(failed, client.ErrConflict) || errors.Is(failed, client.ErrUnavailable)
		if failed != nil && (!retry || round == maxRounds) {
			return nil, failed
		}
		switch p, s, err = r.plan(ctx); {
		case err != nil:
			return nil, err
		case p.Plan.GetId() != approved.GetId():
			return nil, conflict("the plan has changed, and must be reviewed without --apply")
		case p.AllServed() && failed == nil:
			return s, nil
		case round == maxRounds:
			return nil, errors.New("some ranges still do not serve: see the nodes' logs")
		}
	}
}

// decommission removes the gone nodes, and returns those of which range 1 has no record. That is
// possible only if another plan or command has recovered range 1.
func (r *clusterRecovery) decommission(ctx context.Context) (unregistered []uint64, err error) {
	ctx, cancel := context.WithTimeout(ctx, max(r.app.Timeout, changeTimeout))
	defer cancel()
	for _, id := range r.nodes.Gone {
		switch err := rebuild.DeclareGone(ctx, r.nodes.Client, []uint64{id}); {
		case errors.Is(err, client.ErrNotFound):
			unregistered = append(unregistered, id)
		case err != nil:
			return nil, fmt.Errorf("decommission n%d: %w", id, err)
		default:
			r.app.Logf("decommissioned n%d", id)
		}
	}
	return unregistered, nil
}
