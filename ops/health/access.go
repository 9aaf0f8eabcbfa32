package health

import (
	"context"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/version"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/kv"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// Access is what the status needs to know about a cluster's users.
type Access struct {
	secured bool // permissions apply to the caller's connection
	list    *metapb.AccessList
	quotas  bool // some prefix has one, or there is a keyspace, which always does
}

// FetchAccess returns the zero value for a cluster without TLS, or if it cannot find out.
func FetchAccess(ctx context.Context, c ops.Caller) Access {
	shown, err := ops.Call(ctx, c, adminpb.AccessClient.ShowAccess, &adminpb.ShowAccessRequest{})
	if err != nil || shown.GetCaller() == "" {
		return Access{}
	}
	usage, _ := ops.FetchUsage(ctx, c) // without it, only a note is missing
	limited := func(u *adminpb.PrefixUsage) bool { return u.GetQuotaBytes() > 0 }
	quotas := slices.ContainsFunc(usage.GetPrefixes(), limited) || hasKeyspace(ctx, c)
	return Access{true, shown.GetList(), quotas}
}

// hasKeyspace returns false if it cannot find out.
func hasKeyspace(ctx context.Context, c ops.Caller) bool {
	listed, _ := ops.Call(ctx, c, adminpb.AdminClient.ListRanges, &adminpb.ListRangesRequest{
		Start: []byte{kv.KeyspacePrefix}, End: []byte{kv.KeyspacePrefix + 1}, NoWait: true,
		Search: &adminpb.RangeSearch{Limit: 2}, // the first may begin before the keyspaces
	})
	return slices.ContainsFunc(listed.GetRanges(), func(r *adminpb.RangeInfo) bool {
		return kv.IsKeyspaceHead(r.GetDescriptor_().GetStart())
	})
}

// AddAccess reports a cluster that is open to every certificate, and metrics that no scraper sees.
func (s *Report) AddAccess(a Access) {
	if !a.secured || s.ClusterVersion == 0 {
		return
	}
	at := version.Cluster(s.ClusterVersion)
	if a.list.GetVersion() == 0 && at < version.ClosedAccess {
		s.addWarning(finding.OpenAccess,
			"the cluster has no access list, so every certificate has full access", false)
		s.diagnose()
	}
	switch {
	case at < version.MetricsPermission:
		s.Notes = append(s.Notes, "metrics omit the prefixes, keyspaces and users that Prometheus may not read: run flotilla upgrade finalize, and then flotilla access grant USER metrics")
	case a.quotas && !slices.ContainsFunc(a.list.GetEntries(), hasMetrics):
		s.Notes = append(s.Notes, "metrics omit the prefixes and keyspaces that Prometheus may not read, so it cannot alert on their quotas: run flotilla access grant USER metrics")
	}
}

func hasMetrics(e *metapb.AccessEntry) bool {
	return slices.ContainsFunc(e.GetGrants(), func(g *metapb.AccessGrant) bool {
		return access.Permissions(g.GetRights())&access.Metrics != 0
	})
}
