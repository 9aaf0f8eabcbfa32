package keyspaces

import (
	"context"
	"errors"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/flotilla-kv/flotilla/client"
	"github.com/flotilla-kv/flotilla/etcd/keyspace"
	"github.com/flotilla-kv/flotilla/etcd/rbac"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Call sends a request whose key is a keyspace's head, and decodes the response. It returns the
// timestamp of a query or of a write. A procedure that was only partly applied is resent until it
// is complete. The keyspace's own users and roles do not restrict the request.
func Call(
	ctx context.Context, c *client.Client, request *kv.Request, into proto.Message,
) (hlc.Timestamp, error) {
	name := string(request.Key[1 : len(request.Key)-1])
	for guarded := false; ; {
		r, err := ops.Conn{Client: c}.Do(ctx, "keyspace "+name, request)
		switch {
		case r.Code == kv.CodeBelowThreshold:
			return 0, etcdError{name, rpctypes.ErrGRPCCompacted}
		case err != nil:
			return 0, err
		case r.RunAgain():
			continue
		}
		switch err := keyspace.DecodeResponse(r.Value, into); {
		case errors.Is(err, keyspace.ErrAuthChanged) && !guarded:
			// Not every request can have a guard, so one is added only when it is needed.
			request, guarded = &kv.Request{
				Verb: request.Verb, Flags: request.Flags, Key: request.Key, Limit: request.Limit,
				Timestamp: request.Timestamp,
				Value:     (&keyspace.Guard{Digest: keyspace.Unchecked}).Wrap(request.Value),
			}, true
			continue
		case err != nil:
			return 0, etcdError{name, err}
		}
		return r.Timestamp, nil
	}
}

// Auth returns the users and roles of a keyspace.
func Auth(ctx context.Context, c *client.Client, head []byte) (*rbac.State, error) {
	response := &wrapperspb.BytesValue{}
	query := &kv.Request{Verb: kv.VerbAsk, Key: head, Value: keyspace.AuthQuery()}
	_, err := Call(ctx, c, query, response)
	return rbac.DecodeQuery(response.Value, err)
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
