package auth

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// A node that restarts without a list and without a quorum cannot learn whether one exists by now.
func TestASurvivorWithoutPermissionsNamesTheNodeCertificate(t *testing.T) {
	t.Parallel()
	err := authorize(&adminpb.StatusRequest{}, new(access.Guard).Of("root"))
	if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "node's certificate") {
		t.Error(err)
	}
}
