package backupcmd

import (
	"context"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/internal/endpoints"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops/record"
)

const stopHelp = `End a backup. The cluster stops keeping history for it and stops reporting its lag. Its agents
store the last writes and exit within a few seconds.

Nothing is deleted: the moments that the backup covers remain restorable. A later flotilla backup
run starts a new timeline with a full base backup, so also disable any service or cron job. To
pause a backup for less than a day without a gap, stop only the agent.

The target need not be reachable. Name it as flotilla status does, or omit it if the cluster has
only one backup.`

func stopCommand(a *cli.App) *cobra.Command {
	var where TargetFlags
	cmd := &cobra.Command{
		Use:   "stop",
		Short: "End a backup, and release the history that the cluster keeps for it",
		Long:  stopHelp,
		Example: `  flotilla backup stop
  flotilla backup stop --backup s3://acme/old`,
		Args: cli.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if err := endpoints.RefuseEmpty("FLOTILLA_BACKUP"); err != nil && where.Location() == "" {
				return err
			}
			return a.WithClient(cmd.Context(), func(ctx context.Context, c *client.Client) error {
				return stopBackup(ctx, a, record.New(c), &where)
			})
		},
	}
	where.registerLocation(cmd)
	return cmd
}

func stopBackup(ctx context.Context, a *cli.App, store *record.Store, where *TargetFlags) error {
	all, err := store.Backups(ctx)
	if err != nil {
		return err
	}
	chosen, err := chooseRecords(ctx, all, where)
	if err != nil {
		return err
	}
	for _, rec := range chosen {
		if err := store.RemoveBackup(ctx, rec.Name, 0); err != nil {
			return err
		}
		checkpoint := time.UnixMilli(rec.Checkpoint.Wall())
		if !a.IsJSON() {
			a.Logf("OK  stopped the backup to %s; its log reaches at least %s",
				humanize.Printable(rec.Target), checkpoint.Format(time.DateTime))
			continue
		}
		stopped := map[string]any{"target": rec.Target, "checkpoint": describeMoment(rec.Checkpoint)}
		if err := a.PrintJSON(stopped); err != nil {
			return err
		}
	}
	return nil
}

// chooseRecords returns the records that the flags select. One location has several if its backup
// was deleted and created again.
func chooseRecords(
	ctx context.Context, all []record.Backup, where *TargetFlags,
) (chosen []record.Backup, err error) {
	var targets []string
	for _, rec := range all {
		targets = append(targets, humanize.Printable(rec.Target))
	}
	notFound := &client.Error{Verb: "stop the backup", Kind: client.ErrNotFound}
	switch {
	case len(all) == 0:
		notFound.Detail = "the cluster has no running or paused backup"
		return nil, notFound
	case where.Location() == "" && len(all) > 1:
		return nil, cli.Usagef("the cluster has %d backups: choose one of %s with --backup", len(all), strings.Join(targets, ", "))
	case where.Location() == "":
		return all, nil
	}
	canonical := where.Location()
	if store, err := where.Target(); err == nil {
		canonical = store.String()
	}
	for _, rec := range all {
		if rec.Target == where.Location() || rec.Target == canonical {
			chosen = append(chosen, rec)
		}
	}
	if len(chosen) > 0 {
		return chosen, nil
	}
	// The agent may know the location under another name.
	if backup, err := where.Open(ctx); err == nil {
		for _, rec := range all {
			if rec.Name == backup.ID() {
				return []record.Backup{rec}, nil
			}
		}
	}
	notFound.Detail = "the cluster has no backup to that location, only to " + strings.Join(targets, ", ")
	return nil, notFound
}
