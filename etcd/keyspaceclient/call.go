// Package keyspaceclient sends procedures and queries to a keyspace over the native protocol. Only
// administrators may do so.
package keyspaceclient

import (
	"context"
	"fmt"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/internal/clienthook"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Call sends a request whose key is a keyspace's head, and decodes the response. It returns the
// timestamp of a query or of a write. A procedure that was only partly applied is resent until it
// is complete.
func Call(
	ctx context.Context, c *client.Client, request *kv.Request, into proto.Message,
) (hlc.Timestamp, error) {
	name := string(request.Key[1 : len(request.Key)-1])
	for {
		r, err := clienthook.Raw(c).Do(ctx, request)
		switch {
		case err != nil || r.Code == kv.CodeUnavailable:
			return 0, &client.Error{
				Verb: "keyspace " + name, Kind: client.ErrUnavailable, Detail: r.Message, Cause: err,
			}
		case r.Code == kv.CodeNotFound:
			return 0, &client.Error{Verb: "keyspace " + name, Kind: client.ErrNotFound}
		case r.Code == kv.CodeBelowThreshold:
			return 0, etcdError{name, rpctypes.ErrGRPCCompacted}
		case r.Code != kv.CodeOK:
			return 0, fmt.Errorf("keyspace %s: %s", name, r.Message)
		case r.Count > 0:
			continue
		}
		if err := keyspace.DecodeResponse(r.Value, into); err != nil {
			return 0, etcdError{name, err}
		}
		return r.Timestamp, nil
	}
}

// etcdError wraps an error that an etcd client would receive.
type etcdError struct {
	name string
	err  error
}

func (e etcdError) Error() string {
	return "keyspace " + e.name + ": " + status.Convert(e.err).Message()
}

func (e etcdError) Unwrap() error { return e.err }
