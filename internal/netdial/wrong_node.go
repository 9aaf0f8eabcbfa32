package netdial

import (
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// WrongNode describes the node that has rejected a call or a stream because it was meant for
// another node or cluster. For any other result it returns "". It matches message text, because
// released nodes give no other indication.
func WrongNode(err error) string {
	s := status.Convert(err)
	switch text := s.Message(); {
	case s.Code() == codes.NotFound && text == "waits to join a cluster itself":
		return "a node that waits to join a cluster"
	case s.Code() != codes.FailedPrecondition:
	case strings.HasPrefix(text, "the caller belongs to another cluster"),
		strings.HasPrefix(text, "this node belongs to cluster"):
		return "a node of another cluster"
	case strings.HasPrefix(text, "this is n"):
		if id, _, ok := strings.Cut(strings.TrimPrefix(text, "this is "), ", but the "); ok {
			return id
		}
	}
	return ""
}
