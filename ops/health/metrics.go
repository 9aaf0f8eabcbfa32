package health

import (
	"context"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/access"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/ops"
	"github.com/flotilla-kv/flotilla/placement/rules"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// SharedByTeams reports whether several users have quotas. It returns false if it cannot find out.
func SharedByTeams(ctx context.Context, c ops.Caller) bool {
	shown, err := ops.Call(ctx, c, adminpb.AccessClient.ShowAccess, &adminpb.ShowAccessRequest{})
	// Permissions do not apply to a connection without TLS, which has no caller.
	if err != nil || shown.GetCaller() == "" || len(shown.GetList().GetEntries()) < 2 {
		return false
	}
	usage, err := ops.FetchUsage(ctx, c)
	return err == nil && severalUsersHaveQuotas(shown.GetList(), usage.GetPrefixes())
}

// severalUsersHaveQuotas counts the users who can write under a quota, except for administrators.
func severalUsersHaveQuotas(list *metapb.AccessList, prefixes []*adminpb.PrefixUsage) bool {
	var guard access.Guard
	guard.Install(list)
	users := 0
	for _, entry := range list.GetEntries() {
		perms := guard.Of(entry.GetName()) // a role has none
		if perms.Global()&access.Admin == 0 &&
			slices.ContainsFunc(prefixes, func(u *adminpb.PrefixUsage) bool {
				return u.QuotaBytes != nil &&
					perms.AnyIn(rules.Span(u.GetPrefix()))&access.Write != 0
			}) {
			if users++; users > 1 {
				return true
			}
		}
	}
	return false
}

// NoteOpenMetrics adds a note on the nodes whose metrics show each team the others. Call it if the
// cluster is SharedByTeams.
func (s *Report) NoteOpenMetrics() {
	var open []uint64
	for _, n := range s.Nodes {
		if !n.Decommissioned() && !n.metricsByPermission {
			open = append(open, n.ID)
		}
	}
	if len(open) == 0 {
		return
	}
	note := fmt.Sprintf("several users have quotas, and each can read the others' prefixes and names in the metrics of %s: start the nodes with --metrics-by-permission", humanize.Nodes(open, ", "))
	s.Notes = append(s.Notes, note)
}
