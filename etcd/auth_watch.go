package etcd

import (
	"context"
	"errors"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/etcd/keyspace"
)

// A watch is authorized when it is created, and again whenever the keyspace's users or roles have
// changed. Such a change ends the watchMux before it delivers a later event. Its watchers join the
// next one, and see that its digest differs from theirs. Their queries for history carry a guard.
// The replica may authorize a creation, with an old digest, but only the leader repeats the check.
// A watcher therefore gets no event that was written after it lost its permission.

// errAuthChanged ends a mux when the users or roles of its keyspace change.
var errAuthChanged = errors.New("the users or roles of the keyspace have changed")

// errLogInAgain ends a watch stream whose credentials no longer identify a user. Clients reconnect,
// log in and resume their watches, which they would abandon if those were cancelled.
//
//lint:allow package-var an immutable error value
var errLogInAgain = status.Error(codes.Unavailable, "etcdserver: authentication has changed since this stream was opened: log in again and resume the watches")

// openWatchKey marks the context of an established watch, which outlives its token, as in etcd.
type openWatchKey struct{}

func (w *watcher) request() *pb.WatchCreateRequest {
	return &pb.WatchCreateRequest{Key: w.key, RangeEnd: w.end}
}

// authorize checks the watch against the current users and roles, and returns the keyspace's
// status. It waits for a leader. The error is a denial, errDemoted or the end of the stream.
func (w *watcher) authorize(ctx context.Context) (*pb.StatusResponse, error) {
	s, now := w.session.s, &pb.StatusResponse{}
	err := s.retryQuery(ctx, func() error {
		if err := s.queryKeyspace(ctx, w.head, &pb.StatusRequest{}, now, true); err != nil {
			return err
		}
		w.authDigest = keyspace.AuthDigest(now)
		return s.authorizeAt(ctx, w.head, now, w.request())
	})
	return now, err
}

// reauthorize repeats the check if the watcher's mux began with other users or roles.
func (w *watcher) reauthorize(ctx context.Context) (err error) {
	if w.currentMux().authDigest != w.authDigest {
		_, err = w.authorize(ctx)
	}
	return err
}

// needsLogin reports whether a request failed because the caller was not identified.
func needsLogin(err error) bool {
	return errors.Is(err, rpctypes.ErrGRPCInvalidAuthToken) ||
		errors.Is(err, rpctypes.ErrGRPCUserEmpty) || errors.Is(err, keyspace.ErrAuthChanged)
}

func isDenial(err error) bool {
	return needsLogin(err) || errors.Is(err, rpctypes.ErrGRPCPermissionDenied)
}
