package etcd

import (
	"context"
	"net"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/proto/kv"
)

// DefaultKeyspace is used by clients that do not select a keyspace.
const DefaultKeyspace = "default"

// keyspaceLabel is the DNS label that follows the keyspace name in a host name, as in
// orders.keyspace.example.com.
const keyspaceLabel = ".keyspace"

// hostKey is the metadata key under which the gateway forwards the HTTP Host header.
const hostKey = gatewayKeyPrefix + "host"

// nameOf returns the name of the keyspace that a call addresses, without validating it.
func (s *Server) nameOf(ctx context.Context) string {
	if name, admitted := ctx.Value(keyspaceKey{}).(string); admitted {
		return name
	}
	return s.selectKeyspace(ctx, nil)
}

// headOf returns the head key of the keyspace that a call addresses.
func (s *Server) headOf(ctx context.Context) ([]byte, error) {
	name := s.nameOf(ctx)
	if err := kv.CheckKeyspaceName(name); err != nil {
		return nil, status.Errorf(codes.InvalidArgument, "etcdserver: the host name selects an invalid keyspace: %v", err)
	}
	return kv.KeyspaceHead(name), nil
}

// hostOf returns the host that a call was addressed to.
func hostOf(ctx context.Context) string {
	hosts := metadata.ValueFromIncomingContext(ctx, hostKey)
	if len(hosts) == 0 {
		hosts = metadata.ValueFromIncomingContext(ctx, ":authority")
	}
	if len(hosts) == 0 {
		return ""
	}
	return hosts[0]
}

// keyspaceOf returns the keyspace name in a host name, without validating it.
func keyspaceOf(host string) (name string, ok bool) {
	// Most hosts name no keyspace. One letter of keyspaceLabel rules them out without allocating.
	if !strings.ContainsAny(host, "yY") {
		return "", false
	}
	if h, _, err := net.SplitHostPort(host); err == nil {
		host = h
	}
	host = strings.ToLower(host) + "."
	name, _, ok = strings.Cut(host, keyspaceLabel+".")
	return name, ok
}

func internalError(why string) error { return status.Error(codes.Internal, "etcdserver: "+why) }
