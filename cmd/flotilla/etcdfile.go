package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"slices"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/dbfile"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

const (
	loadedBytes = 1 << 20 // how much of a snapshot one request brings
	rowBytes    = 32      // what a key takes beside its name and value, about
)

func (a *app) etcdImportCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "import NAME FILE",
		Short: "Load a snapshot of an etcd into a new keyspace",
		Long: `Load a snapshot of an etcd into a new keyspace, so that clients go on where they were: a
Kubernetes, say, that is stopped before the snapshot is taken, and started with other
--etcd-servers. "etcdctl snapshot save" writes such a file. Keys keep their revisions, versions and
leases; older values are left out, as after a compaction. If the name was used before, the
revision of the keyspace is at least two above its last one.

Until it has ended clients of the keyspace are refused. If it fails, run it again.`,
		Example: `  etcdctl snapshot save old.db
  flotilla etcd import kubernetes old.db`,
		Args: exactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			c, err := dbfile.Read(args[1])
			if err != nil {
				return fmt.Errorf("%s: %w", args[1], err)
			}
			client, err := a.connect(cmd.Context())
			if err != nil {
				return err
			}
			defer func() { _ = client.Close() }()
			k, err := named(client, args[0])
			if err != nil {
				return err
			}
			revision, err := k.load(cmd.Context(), &c)
			if err != nil {
				return err
			}
			a.talk("OK  %d keys and %d leases at revision %d are in the keyspace %s", len(c.Keys),
				len(c.Leases), revision, args[0])
			return nil
		},
	}
}

// load returns the revision with which the keyspace goes on.
func (k keyspaceOf) load(ctx context.Context, c *dbfile.Contents) (revision int64, err error) {
	number, answer := rand.Uint64()|1, &pb.RangeResponse{}
	send := func(r *pb.RangeResponse) error {
		return k.do(ctx, kv.VerbRun, kv.FlagCreate, r, answer)
	}
	if err := send(keyspace.LoadBegins(number)); err != nil {
		return 0, err
	}
	list := slices.Clone(c.Keys)
	for id, ttl := range c.Leases {
		list = append(list, keyspace.LoadLease(id, ttl))
	}
	for len(list) > 0 {
		n, size := 0, 0
		for n < len(list) && size < loadedBytes {
			size += rowBytes + len(list[n].Key) + len(list[n].Value)
			n++
		}
		if err := send(keyspace.LoadGoesOn(number, list[:n])); err != nil {
			return 0, err
		}
		list = list[n:]
	}
	err = send(keyspace.LoadEnds(number, c.Revision))
	return answer.GetHeader().GetRevision(), err
}

func (a *app) etcdExportCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "export NAME FILE",
		Short: "Write a keyspace into a snapshot, which an etcd can restore",
		Long: `Write a keyspace, as it is now, into a snapshot that "etcdutl snapshot restore" turns into the
data of an etcd: keys with their revisions, and leases. Older values are not in it.`,
		Args: exactArgs(2),
		RunE: func(cmd *cobra.Command, args []string) error {
			if _, err := os.Stat(args[1]); err == nil {
				return usageError{args[1] + " exists: name a new file"}
			}
			client, err := a.connect(cmd.Context())
			if err != nil {
				return err
			}
			defer func() { _ = client.Close() }()
			k, err := named(client, args[0])
			if err != nil {
				return err
			}
			saved, err := dbfile.Save(args[1], func(
				question, into proto.Message, moment uint64,
			) (uint64, error) {
				return k.askAsOf(cmd.Context(), question, into, moment)
			})
			if err != nil {
				return err
			}
			a.talk("OK  %d keys at revision %d", saved.Keys, saved.Revision)
			return nil
		},
	}
}
