package api

import (
	"fmt"
	"strconv"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// A version is valid only in the cluster that issued it. A promotion or a restore makes all earlier
// versions too old, but a primary that is cut off goes on issuing later ones, which look like the
// new primary's. So each response names its cluster, and a request may name that of its versions.
// If a cluster becomes the primary again, its promotion is later than all that it has lost.
//
// For callers that name no cluster, the old primary helps once it is demoted. It fails the calls
// that depend on a version, which the callers would otherwise repeat at the new primary.

// The cluster is in a header.
const (
	clusterHeader = "Flotilla-Cluster"
	clusterKey    = "flotilla-cluster" // in gRPC metadata
)

func formatCluster(id uint64) string { return fmt.Sprintf("%016x", id) }

// noteOrigin takes the values of a request's clusterHeader.
func (c *call) noteOrigin(values []string) error {
	for _, v := range values {
		id, err := strconv.ParseUint(v, 16, 64)
		if err != nil {
			return invalidf("%s is %q: send it as a response returned it, or omit it", clusterHeader, v)
		}
		c.foreign = c.foreign || id != c.s.cfg.Cluster
	}
	return nil
}

// dependOnHistory notes that the call has a version, and fails with code if another cluster issued
// that. If this cluster turns out to be demoted, the call fails with the same code.
func (c *call) dependOnHistory(code apipb.Code) error {
	c.ifDemoted = code
	if c.foreign && !canary.On(canary.APIIgnoresCluster) {
		return errForeign(code)
	}
	return nil
}

// checkCommitOrigin is dependOnHistory for a commit. With a request ID, the error must be true for
// all deliveries, and the other cluster may have applied one.
func (c *call) checkCommitOrigin(r *apipb.CommitRequest) error {
	repeatable := r.RequestId != "" && len(r.Writes) > 0
	switch {
	case repeatable && r.Snapshot != 0:
		return c.dependOnHistory(apipb.Code_REQUEST_TOO_OLD)
	case repeatable && c.foreign:
		return errForeign(apipb.Code_REQUEST_TOO_OLD)
	case r.Snapshot != 0, r.RetryToken != "" && c.foreign:
		return c.dependOnHistory(apipb.Code_CONFLICT)
	}
	return nil
}

// checkSnapshot checks a version at which the call reads, or 0.
func (c *call) checkSnapshot(field string, v uint64) error {
	if v == 0 {
		return nil
	}
	if err := c.dependOnHistory(apipb.Code_VERSION_TOO_OLD); err != nil {
		return err
	}
	return c.checkVersion(field, v)
}

func errForeign(code apipb.Code) error {
	return errorf(code, "the request's version is from another cluster, whose last writes this one may lack: read the keys again")
}
