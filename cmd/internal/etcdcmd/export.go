package etcdcmd

import (
	"context"
	"os"
	"sync"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/etcd/dbfile"
	"github.com/flotilla-kv/flotilla/internal/atomicfile"
)

func exportCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "export NAME FILE",
		Short: "Save a keyspace as an etcd snapshot",
		Long: `Save the current state of a keyspace as a snapshot that "etcdutl snapshot restore" can restore.
The snapshot contains the keys with their revisions, the leases, and the users and roles with
their password hashes, but no history. FILE is created only when the snapshot is complete.`,
		Args: cli.ExactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if _, err := os.Stat(args[1]); err == nil {
				return cli.Usagef("%s already exists: choose a new file name", args[1])
			}
			client, err := a.Connect(cmd.Context())
			if err != nil {
				return err
			}
			defer func() { _ = client.Close() }()
			k, err := openKeyspace(client, args[0])
			if err != nil {
				return err
			}
			progress, pages := cli.NewProgress(a.Stderr), 0
			var counting sync.Mutex // dbfile.Save sends some queries concurrently
			k.answered = func() {
				counting.Lock()
				defer counting.Unlock()
				pages++
				progress.Update("exporting %s: %d pages so far", args[0], pages)
			}
			saved, err := saveSnapshot(args[1], func(
				query, into proto.Message, at uint64,
			) (uint64, error) {
				ctx, cancel := context.WithTimeout(cmd.Context(), a.Timeout)
				defer cancel()
				return k.queryAt(ctx, query, into, at)
			})
			if progress.Clear(); err != nil {
				return err
			}
			a.Logf("OK  %d keys at revision %d", saved.Keys, saved.Revision)
			return nil
		},
	}
}

func saveSnapshot(path string, query dbfile.QueryFunc) (saved dbfile.Saved, err error) {
	err = atomicfile.Build(path, func(part string) (err error) {
		saved, err = dbfile.Save(part, query)
		return err
	})
	return saved, err
}
