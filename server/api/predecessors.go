package api

import (
	"net/http"
	"slices"
	"strconv"
	"strings"

	"google.golang.org/grpc/metadata"

	"github.com/flotilla-kv/flotilla/proto/apipb"
)

// A client's endpoints may come to lead to another cluster: a promoted standby, but also a staging
// copy or an empty cluster. Only the cluster knows whether it has replaced the client's. It lists
// those predecessors in each response, and refuses a request that follows any other cluster.
//
// The refusal precedes authentication, because an unrelated cluster does not know the caller's
// credentials, and clients take such an error as final. It reveals only what /healthz does.
//
// A node learns of a promotion from the placement driver. Until then it refuses the old primary's
// clients, which retry.

const (
	predecessorsHeader = "Flotilla-Predecessors"
	predecessorsKey    = "flotilla-predecessors"
	standbyHeader      = "Flotilla-Standby" // a new client may ignore this cluster among its endpoints
	followsHeader      = "Flotilla-Follows"
	followsKey         = "flotilla-follows"
)

// lineage identifies the cluster. It is never modified.
type lineage struct {
	predecessors []uint64
	standby      bool
	metadata     metadata.MD // for responses
}

// SetLineage sets the clusters that this one has replaced, and whether it is a standby. It retains
// the slice, and reports whether anything has changed. Calls must not overlap.
func (s *Server) SetLineage(clusters []uint64, standby bool) (changed bool) {
	old := s.lineage.Load()
	if old != nil && old.standby == standby && slices.Equal(old.predecessors, clusters) {
		return false
	}
	l := &lineage{clusters, standby, metadata.Pairs(clusterKey, formatCluster(s.cfg.Cluster))}
	var names []string
	for _, id := range clusters {
		if id != s.cfg.Cluster { // after a failback, it has preceded its predecessor
			names = append(names, formatCluster(id))
		}
	}
	if len(names) > 0 {
		l.metadata.Set(predecessorsKey, strings.Join(names, ","))
	}
	s.lineage.Store(l)
	return true
}

// describe adds the lineage to the header of an HTTP response.
func (l *lineage) describe(h http.Header) {
	h[clusterHeader] = l.metadata[clusterKey]
	if list := l.metadata[predecessorsKey]; list != nil {
		h[predecessorsHeader] = list
	}
	if l.standby {
		h[standbyHeader] = []string{"true"}
	}
}

// checkFollows takes the values of a request's followsHeader.
func (c *call) checkFollows(values []string) error {
	for _, v := range values {
		if v == "" {
			continue
		}
		id, err := strconv.ParseUint(v, 16, 64)
		if err != nil {
			return invalidf("%s is %q: send the %s of an earlier response, or omit it", followsHeader, v, clusterHeader)
		}
		if id == c.s.cfg.Cluster || slices.Contains(c.s.lineage.Load().predecessors, id) {
			continue
		}
		if c.s.cfg.OnUnrelated != nil {
			c.s.cfg.OnUnrelated()
		}
		c.demoted = true // a new connection may reach the right cluster
		return errorf(apipb.Code_UNAVAILABLE, "this node belongs to cluster %016x, which has not replaced cluster %016x: correct the endpoints, or create a new client to use this cluster", c.s.cfg.Cluster, id)
	}
	return nil
}
