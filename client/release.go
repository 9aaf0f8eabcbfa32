package client

import (
	"errors"

	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

var errOldNode = errors.New("runs a release before 0.7.0: upgrade the cluster, or use a client of its release")

// checkRelease returns errOldNode if a local status is from a node that this client would misread,
// because it ignores fields of requests, or describes problems only in words.
func checkRelease(local *adminpb.StatusReply) error {
	for _, n := range local.GetNodes() {
		if d := n.GetNode(); d.GetNodeId() == local.GetAnsweredBy() &&
			version.Cluster(d.GetNewestVersion()) < version.Oldest {
			return errOldNode
		}
	}
	return nil
}
