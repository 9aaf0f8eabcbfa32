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
	settings, err := s.keyspaceSettings(ctx)
	if err == nil && size > settings.GetMaxRequestBytes() {
		return rpctypes.ErrGRPCRequestTooLarge
	}
	return err
}

// txnOpsLimit returns the limit on operations against which a transaction must be validated.
func (s *Server) txnOpsLimit(ctx context.Context, r *pb.TxnRequest) (int, error) {
	if ops := keyspace.TxnOps(r); ops <= s.cfg.MaxTxnOps || ops > keyspace.HighestTxnOps {
		return int(s.cfg.MaxTxnOps), nil
	}
	settings, err := s.keyspaceSettings(ctx)
	return int(cmp.Or(settings.GetMaxTxnOps(), s.cfg.MaxTxnOps)), err
}

func (s *Server) keyspaceSettings(ctx context.Context) (*metapb.KeyspaceSettings, error) {
	head, err := s.headOf(ctx)
	if err != nil {
		return nil, err
	}
	settings := &metapb.KeyspaceSettings{}
	r := &kv.Request{Verb: kv.VerbAsk, Key: head, Value: keyspace.SettingsQuery(),
		Limit: kv.ShortQuery}
	return settings, s.do(ctx, r, settings)
}
