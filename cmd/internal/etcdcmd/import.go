package etcdcmd

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/etcd/dbfile"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/internal/rows"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// importFlags holds the flags of etcd import.
type importFlags struct {
	skipHash, stopped bool
}

func importCommand(a *cli.App) *cobra.Command {
	var f importFlags
	cmd := &cobra.Command{
		Use:   "import NAME FILE",
		Short: "Load an etcd snapshot into a new keyspace",
		Long: `Load a file written by "etcdctl snapshot save" into a new keyspace. Keys keep their revisions,
versions and leases. Older values are dropped, as in a compaction.

Clients may have seen later revisions than the snapshot's, so the keyspace continues at a number
derived from the clock. Watchers get a compaction error, and list their keys again.

If nothing was written after the snapshot, --source-stopped continues at its revision, and watchers
resume where they left off. To migrate Kubernetes, for example, stop it, take the snapshot, import
it, and restart Kubernetes with new --etcd-servers. If the name was used before, the revision is at
least two higher than its last one. After a full restore or a recovery of this cluster, every name
counts as used before.

Users keep their passwords and roles, and authentication is enabled if it was in the snapshot. If
the snapshot has no users or roles, the keyspace keeps its own.

The snapshot must match its checksum. The file member/snap/db from a stopped etcd's data directory
has no checksum, and requires --skip-hash-check. A large snapshot is sorted in $TMPDIR.

The keyspace rejects clients until the import completes. If the import fails, run it again.`,
		Example: `  etcdctl snapshot save old.db
  flotilla etcd import kubernetes old.db --source-stopped
  flotilla etcd import kubernetes last-night.db`,
		Args: cli.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := kv.CheckKeyspaceName(args[0]); err != nil {
				return cli.Usagef("%v", err)
			}
			return f.run(cmd.Context(), a, args[0], args[1])
		},
	}
	fs := cmd.Flags()
	fs.BoolVar(&f.skipHash, "skip-hash-check", false, "accept a file without a valid checksum, such as member/snap/db")
	fs.BoolVar(&f.stopped, "source-stopped", false, "nothing was written after the snapshot: continue at its revision")
	return cmd
}

func openSnapshot(
	ctx context.Context, name, path string, skipHash bool,
) (rows.Iterator, keyspaces.Snapshot, error) {
	source, contents, err := keyspaces.OpenSnapshot(ctx, path, name, !skipHash)
	switch {
	case errors.Is(err, dbfile.ErrNoChecksum):
		err = fmt.Errorf("%s: %w: save it again, or use --skip-hash-check if it is member/snap/db from etcd's data directory", path, err)
	case err != nil:
		err = fmt.Errorf("%s: %w", path, err)
	}
	return source, contents, err
}

func (f *importFlags) run(ctx context.Context, a *cli.App, name, path string) error {
	source, contents, err := openSnapshot(ctx, name, path, f.skipHash)
	if err != nil {
		return err
	}
	defer func() { _ = source.Close() }()
	c, err := a.Connect(ctx)
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	loading, err := checkLoading(ctx, a, c, name)
	if err != nil {
		return err
	}
	if loading {
		a.Logf("note  keyspace %s has an unfinished import or restore; starting over", name)
	}
	o := keyspaces.Options{KeepSettings: true, Timeout: max(a.Timeout, keyspaces.DefaultTimeout)}
	if f.stopped {
		o.Revision, o.EndsWithDeletion = max(contents.Revision, 1), contents.EndsWithDeletion
	} else if contents.FromEtcd {
		o.ShortRevisions = true // etcd never continues at the clock in microseconds
	} else if o.ShortRevisions, err = hasShortRevisions(ctx, c, name, o.Timeout); err != nil {
		return err
	}
	loaded, err := keyspaces.Load(ctx, c, source, o)
	if errors.Is(err, keyspaces.ErrNotEmpty) {
		return fmt.Errorf("%w: import into another keyspace, or delete them with \"flotilla etcd rm\"", err)
	} else if err != nil {
		return err
	}
	keyspaceClient{c, kv.KeyspaceHead(name), func() {}}.awaitListed(ctx)
	a.Logf("OK  imported %d keys and %d leases at revision %d into keyspace %s", loaded.Keys,
		loaded.Leases, loaded.Revision, name)
	if auth := &contents.Auth; !auth.Empty() {
		state := "disabled"
		if auth.Enabled {
			state = "enabled"
		}
		a.Logf("OK  imported %s and %s; authentication is %s",
			humanize.Plural(len(auth.Users), "user"), humanize.Plural(len(auth.Roles), "role"), state)
	}
	return nil
}

// hasShortRevisions reports whether clients have written to a keyspace, and only at short
// revisions. An import then continues that history, on which its backups rely. A keyspace's export
// does not show whether that keyspace has used microseconds since.
func hasShortRevisions(
	ctx context.Context, c *client.Client, name string, timeout time.Duration,
) (bool, error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	s, err := keyspaces.Stat(ctx, c, name)
	return s.Revision > 1 && s.Revision <= keyspace.MaxShortRevision, err
}
