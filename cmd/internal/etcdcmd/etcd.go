package etcdcmd

import (
	"context"

	"github.com/spf13/cobra"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/cmd/internal/cli"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops/keyspaces"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Command returns the etcd command.
func Command(a *cli.App) *cobra.Command {
	cmd := cli.Group(&cobra.Command{
		Use: "etcd", Short: "Manage etcd keyspaces",
		Long: `Manage etcd keyspaces. To an etcd client, each keyspace looks like a separate etcd cluster. Nodes
that run with --etcd serve the keyspaces, and docs/guide/etcd.md explains how a client selects one.
Use etcdctl to read and write their keys.`,
	})
	cmd.AddCommand(createCommand(a), lsCommand(a), compactCommand(a),
		rmCommand(a), importCommand(a), exportCommand(a), migrateCommand(a))
	return cmd
}

// keyspaceClient sends etcd requests to one keyspace over the native protocol.
type keyspaceClient struct {
	c    *client.Client
	head []byte
	// answered is called after each successful request, possibly concurrently.
	answered func()
}

func openKeyspace(c *client.Client, name string) (keyspaceClient, error) {
	if err := kv.CheckKeyspaceName(name); err != nil {
		return keyspaceClient{}, cli.Usagef("%v", err)
	}
	return keyspaceClient{c, kv.KeyspaceHead(name), func() {}}, nil
}

// do sends an etcd request and decodes the response.
func (k keyspaceClient) do(
	ctx context.Context, verb kv.Verb, flags uint8, m, into proto.Message,
) error {
	return k.send(ctx, verb, flags, keyspace.Encode(m), into)
}

func (k keyspaceClient) send(
	ctx context.Context, verb kv.Verb, flags uint8, request []byte, into proto.Message,
) error {
	_, err := k.call(ctx, &kv.Request{Verb: verb, Value: request, Flags: flags}, into)
	return err
}

// queryAt runs a query at a timestamp, or at the current time if it is 0, and returns the timestamp
// that was used.
func (k keyspaceClient) queryAt(
	ctx context.Context, m, into proto.Message, at uint64,
) (of uint64, err error) {
	r := &kv.Request{Verb: kv.VerbAsk, Value: keyspace.Encode(m), Timestamp: hlc.Timestamp(at)}
	return k.call(ctx, r, into)
}

func (k keyspaceClient) call(
	ctx context.Context, request *kv.Request, into proto.Message,
) (at uint64, err error) {
	request.Key = k.head
	timestamp, err := keyspaces.Call(ctx, k.c, request, into)
	if err == nil {
		k.answered()
	}
	return uint64(timestamp), err
}

func (k keyspaceClient) settings(ctx context.Context) (*metapb.KeyspaceSettings, error) {
	s := &metapb.KeyspaceSettings{}
	return s, k.send(ctx, kv.VerbAsk, 0, keyspace.SettingsQuery(), s)
}
