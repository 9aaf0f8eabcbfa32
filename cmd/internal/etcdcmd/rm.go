package etcdcmd

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync/atomic"

	"github.com/spf13/cobra"
	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// deleteBatch is the number of keys deleted per request.
const deleteBatch = 10_000

func rmCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "rm NAME",
		Short: "Delete a keyspace with its keys, leases, history, settings and placement rule",
		Long: `Delete a keyspace with its keys, leases, history, settings and placement rule. This cannot be
undone. The placement rule is kept if you do not have permission to change rules.

Open watches see the deletions. The keyspace's range is merged into its neighbor about a minute
later, once all backups have recorded the removal. Stop its clients first: any later call, open
watch or health probe creates the keyspace again, empty and at a higher revision.`,
		Args: cli.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.WithProgress(cmd.Context(), func(
				ctx context.Context, c *client.Client, keepAlive func(),
			) error {
				k, err := openKeyspace(c, args[0])
				if err != nil {
					return err
				}
				progress := cli.NewProgress(a.Stderr)
				var requests atomic.Int64
				k.answered = func() {
					keepAlive()
					progress.Update("deleting %s: %d requests so far", args[0], requests.Add(1))
				}
				deleted, err := k.deleteAll(ctx)
				if err == nil {
					err = k.markRemoved(ctx)
				}
				if err == nil {
					err = deleteRule(ctx, c, args[0])
				}
				if progress.Clear(); err == nil {
					a.Logf("OK  deleted %d keys from %s", deleted, args[0])
				}
				return err
			})
		},
	}
}

// markRemoved marks an empty keyspace as removed.
func (k keyspaceClient) markRemoved(ctx context.Context) error {
	now := &metapb.KeyspaceSettings{}
	err := k.do(ctx, kv.VerbRun, kv.FlagDelete, &metapb.KeyspaceSettings{Removed: true}, now)
	if err == nil && !now.GetRemoved() {
		return errors.New("the keys were deleted, but the keyspace and its settings remain because a client wrote to it: stop the client, then run this command again")
	}
	return err
}

func (k keyspaceClient) deleteAll(ctx context.Context) (deleted int64, err error) {
	now, err := k.settings(ctx)
	if err != nil {
		return 0, err
	}
	if now.Loading {
		_, err := keyspaces.Clear(ctx, k.c, keyspaces.Options{
			Name: string(k.head[1 : len(k.head)-1]), KeepSettings: true,
			Revision: now.GetRevision(), // the leader raises it just enough to end open watches
			Progress: func(keyspaces.Result) { k.answered() },
		})
		return 0, err
	}
	if now.GetMaxRequestBytes() > 0 { // a deletion names two keys, which may exceed a low limit
		lifted := &metapb.KeyspaceSettings{MaxRequestBytes: new(int64(0))}
		if err := k.do(ctx, kv.VerbRun, kv.FlagDelete, lifted, now); err != nil {
			return 0, err
		}
	}
	all := &pb.RangeResponse{}
	everything := &pb.RangeRequest{Key: []byte{0}, RangeEnd: []byte{0}, CountOnly: true}
	if err := k.do(ctx, kv.VerbAsk, 0, everything, all); err != nil {
		return 0, err
	}
	deleted = all.Count
	if err := k.revokeAll(ctx); err != nil {
		return deleted, err
	}
	for {
		page := &pb.RangeResponse{}
		err := k.do(ctx, kv.VerbAsk, 0, &pb.RangeRequest{
			Key: []byte{0}, RangeEnd: []byte{0}, Limit: -deleteBatch, KeysOnly: true,
		}, page)
		if err != nil {
			return deleted, err
		}
		if len(page.Kvs) == 0 {
			_, err := k.compactAll(ctx)
			return deleted, err
		}
		err = k.do(ctx, kv.VerbRun, kv.FlagDelete, &pb.DeleteRangeRequest{
			Key:      page.Kvs[0].Key,
			RangeEnd: append(bytes.Clone(page.Kvs[len(page.Kvs)-1].Key), 0),
		}, &pb.DeleteRangeResponse{})
		if err != nil {
			return deleted, err
		}
	}
}

// revocationsAtATime limits the leases that are revoked at once, on short links.
const revocationsAtATime = 16

func (k keyspaceClient) revokeAll(ctx context.Context) error {
	leases := &pb.LeaseLeasesResponse{}
	if err := k.do(ctx, kv.VerbAsk, 0, &pb.LeaseLeasesRequest{}, leases); err != nil {
		return err
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(ops.Widen(k.c, revocationsAtATime))
	for _, l := range leases.Leases {
		group.Go(func() error {
			err := k.do(ctx, kv.VerbRun, kv.FlagDelete, &pb.LeaseRevokeRequest{ID: l.ID},
				&pb.LeaseRevokeResponse{})
			if errors.Is(err, rpctypes.ErrGRPCLeaseNotFound) { // it has expired
				return nil
			}
			return err
		})
	}
	return group.Wait()
}

// deleteRule removes the keyspace's placement rule, if any. It does nothing if the user administers
// only the keyspace and therefore lacks permission to read the rules.
func deleteRule(ctx context.Context, c *client.Client, name string) error {
	set, err := ops.FetchRules(ctx, c)
	if errors.Is(err, client.ErrDenied) {
		return nil
	} else if err != nil {
		return err
	}
	i := slices.IndexFunc(set.Rules, func(r *metapb.Rule) bool { return r.GetKeyspace() == name })
	if i < 0 {
		return nil
	}
	set.Rules = slices.Delete(set.Rules, i, i+1)
	return ops.StoreRules(ctx, c, set)
}
