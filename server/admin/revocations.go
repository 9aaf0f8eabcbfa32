package admin

import (
	"bytes"
	"context"
	"crypto/x509"
	"fmt"
	"slices"

	"golang.org/x/sync/errgroup"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/server/internal/noderpc"
)

// RevokedKeys adds keys to the revoked.pem of every node, and returns those that any node has.
func (a *Service) RevokedKeys(
	ctx context.Context, r *adminpb.RevokedKeysRequest,
) (*adminpb.RevokedKeysReply, error) {
	identity, reply := a.cfg.Auth.Identity, &adminpb.RevokedKeysReply{}
	if identity == nil {
		return reply, nil
	}
	for _, key := range r.GetAdd() {
		if _, err := x509.ParsePKIXPublicKey(key); err != nil {
			return nil, invalid("a key to revoke is not a DER-encoded public key: %v", err)
		}
	}
	if err := identity.RevokeKeys(r.GetAdd()); err != nil {
		reply.Failures = []string{fmt.Sprintf("%v: %v", a.self, err)}
	}
	if reply.Keys = identity.RevokedKeys(); noderpc.IsForwarded(ctx) {
		return reply, nil
	}
	peers := a.registry.Peers()
	replies := make([]*adminpb.RevokedKeysReply, len(peers))
	var group errgroup.Group
	group.SetLimit(maxProbes)
	for i, peer := range peers {
		group.Go(func() error {
			replies[i] = a.revokedKeysAt(ctx, ids.NodeID(peer.GetNodeId()), r)
			return nil
		})
	}
	_ = group.Wait() // the replies hold the failures
	for _, other := range replies {
		reply.Keys = append(reply.Keys, other.Keys...)
		reply.Failures = append(reply.Failures, other.Failures...)
	}
	slices.SortFunc(reply.Keys, bytes.Compare)
	reply.Keys = slices.CompactFunc(reply.Keys, bytes.Equal)
	return reply, nil
}

func (a *Service) revokedKeysAt(
	ctx context.Context, at ids.NodeID, r *adminpb.RevokedKeysRequest,
) (reply *adminpb.RevokedKeysReply) {
	ctx, cancel := context.WithTimeout(noderpc.Forward(ctx), probeTimeout)
	defer cancel()
	conn, err := a.cfg.Router.Conn(at)
	if err == nil {
		reply, err = adminpb.NewRevocationsClient(conn).RevokedKeys(ctx, r)
	}
	if err != nil {
		failure := fmt.Sprintf("%v: %s", at, noderpc.ErrorText(err))
		return &adminpb.RevokedKeysReply{Failures: []string{failure}}
	}
	return reply
}
