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
	reply := &adminpb.RevokedKeysReply{}
	if a.cfg.Auth.Identity == nil {
		return reply, nil
	}
	for _, key := range r.GetAdd() {
		if _, err := x509.ParsePKIXPublicKey(key); err != nil {
			return nil, invalid("a key to revoke is not a DER-encoded public key: %v", err)
		}
	}
	if noderpc.IsForwarded(ctx) {
		return a.revokedKeysAt(ctx, a.self, r), nil
	}
	nodes := []ids.NodeID{a.self}
	for _, peer := range a.registry.Peers() {
		nodes = append(nodes, ids.NodeID(peer.GetNodeId()))
	}
	replies := a.revokedKeysAtAll(ctx, nodes, nil)
	var add [][]byte
	if add, reply.Failures = withoutNodeKeys(r.GetAdd(), nodes, replies); len(add) > 0 {
		replies = a.revokedKeysAtAll(ctx, nodes, add)
	}
	for _, other := range replies {
		reply.Keys = append(reply.Keys, other.Keys...)
		reply.Failures = append(reply.Failures, other.Failures...)
	}
	slices.SortFunc(reply.Keys, bytes.Compare)
	reply.Keys = slices.CompactFunc(reply.Keys, bytes.Equal)
	return reply, nil
}

// withoutNodeKeys drops and reports the keys that nodes depend on, which would make them refuse
// each other. The other site may well have revoked those while this one was lost.
//
// The key of a node that has not responded is unknown. If another node's key is revoked, it
// probably is too, so no key is safe to add. Otherwise the responding nodes stay connected, and one
// that is down must not keep a leaked key valid.
func withoutNodeKeys(
	keys [][]byte, nodes []ids.NodeID, replies []*adminpb.RevokedKeysReply,
) (rest [][]byte, failures []string) {
	rest, unknown := slices.Clone(keys), false
	for i, reply := range replies {
		unknown = unknown || len(reply.Failures) > 0
		needed := func(key []byte) bool {
			return slices.ContainsFunc(reply.OwnKeys,
				func(own []byte) bool { return bytes.Equal(own, key) })
		}
		if slices.ContainsFunc(keys, needed) {
			rest = slices.DeleteFunc(rest, needed)
			failures = append(failures, fmt.Sprintf("%v depends on a revoked key, which stays valid here: first give it a new certificate with flotilla cert node", nodes[i]))
		}
	}
	if unknown && len(failures) > 0 {
		return nil, append(failures, "no key is added until all nodes respond")
	}
	return rest, failures
}

func (a *Service) revokedKeysAtAll(
	ctx context.Context, nodes []ids.NodeID, add [][]byte,
) []*adminpb.RevokedKeysReply {
	replies := make([]*adminpb.RevokedKeysReply, len(nodes))
	var group errgroup.Group
	group.SetLimit(maxProbes)
	for i, node := range nodes {
		group.Go(func() error {
			replies[i] = a.revokedKeysAt(ctx, node, &adminpb.RevokedKeysRequest{Add: add})
			return nil
		})
	}
	_ = group.Wait() // the replies hold the failures
	return replies
}

func (a *Service) revokedKeysAt(
	ctx context.Context, at ids.NodeID, r *adminpb.RevokedKeysRequest,
) (reply *adminpb.RevokedKeysReply) {
	if identity := a.cfg.Auth.Identity; at == a.self {
		reply = &adminpb.RevokedKeysReply{}
		if err := identity.RevokeKeys(r.GetAdd()); err != nil {
			reply.Failures = []string{fmt.Sprintf("%v: %v", at, err)}
		}
		reply.Keys, reply.OwnKeys = identity.RevokedKeys(), identity.OwnKeys()
		return reply
	}
	ctx, cancel := context.WithTimeout(noderpc.Forward(ctx), a.cfg.Router.Extend(probeTimeout))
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
