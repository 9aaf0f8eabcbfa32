package admin

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/ids"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

func TestMarksAreNotComparedBeforeAHandshake(t *testing.T) {
	s := marksService{acceptedBy: func(n ids.NodeID) bool { return n != 2 }}
	_, err := s.Compare(t.Context(), &metapb.CompareMarksRequest{FromNode: 2})
	if status.Code(err) != codes.Unavailable {
		t.Errorf("got %v", err)
	}
}
