package etcd

import (
	"cmp"
	"context"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// A keyspace's own limits on requests replace those of the node. A request within the node's limits
// goes straight to the leader, which enforces any lower limits of the keyspace. Only a request
// beyond them costs a query for the keyspace's settings, which refuses it before it is forwarded.

// checkSize returns an error if a write request is too large for the client's keyspace.
func (s *Server) checkSize(ctx context.Context, r proto.Message) error {
	size := int64(proto.Size(r))
	if size <= s.cfg.MaxRequestBytes {
		return nil
	}
	if size > keyspace.HighestRequestBytes {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	settings, err := s.keyspaceSettings(ctx, func(k *metapb.KeyspaceSettings) bool {
		return size <= k.GetMaxRequestBytes()
	})
	if err == nil && size > settings.GetMaxRequestBytes() {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	return err
}

// txnOpsLimit returns the limit on operations against which a transaction must be validated.
func (s *Server) txnOpsLimit(ctx context.Context, r *pb.TxnRequest) (int, error) {
	ops := keyspace.TxnOps(r)
	if ops <= s.cfg.MaxTxnOps || ops > keyspace.HighestTxnOps {
		return int(s.cfg.MaxTxnOps), nil
	}
	settings, err := s.keyspaceSettings(ctx, func(k *metapb.KeyspaceSettings) bool {
		return ops <= k.GetMaxTxnOps()
	})
	return int(cmp.Or(settings.GetMaxTxnOps(), s.cfg.MaxTxnOps)), err
}

// keyspaceSettings returns the replica's settings if they allow a request, or else the leader's.
func (s *Server) keyspaceSettings(
	ctx context.Context, allow func(*metapb.KeyspaceSettings) bool,
) (*metapb.KeyspaceSettings, error) {
	head, err := s.headOf(ctx)
	if err != nil {
		return nil, err
	}
	settings := &metapb.KeyspaceSettings{}
	r := &kv.Request{Verb: kv.VerbAsk, Key: head, Value: keyspace.SettingsQuery(),
		Limit: kv.ShortQuery}
	if err := s.do(replicaFirst(ctx), r, settings); err != nil || allow(settings) {
		return settings, err
	}
	return settings, s.do(leaderFirst(ctx), r, settings)
}
