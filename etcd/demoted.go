package etcd

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/server/muxport"
)

// A demoted primary or a standby sends its clients away. Calls and streams fail as unavailable, and
// their connection is closed. A client that finds the primary by the same name thus keeps its
// leases, and learns that the revisions of its watches are compacted.
//
// Only a new watch is cancelled instead, or clientv3 would reopen its stream here for ever.
// clientv3 reports the reason for that, but would close an open watch's channel without an error.

//lint:allow package-var an immutable error value
var errDemoted = status.Error(codes.Unavailable, "flotilla: the cluster is offline, because it is a standby or its standby has taken over: connect to the primary, or see flotilla mode")

// dismiss makes the client of a call connect again. It does nothing for the node's own calls.
func (s *Server) dismiss(ctx context.Context) {
	from, _ := peer.FromContext(ctx)
	if call, passed, _ := s.calls.find(ctx); passed {
		from = call.peer
	}
	muxport.Dismiss(from)
}
