package health

import (
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
	"github.com/flotilla-kv/flotilla/proto/metapb"
)

// maxQuotaWarnings limits the prefixes that a report names.
const maxQuotaWarnings = 5

// addQuotas adds only warnings, because a full prefix does not harm the rest of the cluster.
func (s *Report) addQuotas(reply *adminpb.StatusReply) {
	var full, nearlyFull []finding.Finding
	for _, u := range reply.GetNearlyFull() {
		if meta.IsFull(u.GetSizeBytes(), u.GetQuotaBytes()) {
			full = append(full, quotaFinding(u, "refuses new data"))
		} else {
			nearlyFull = append(nearlyFull, quotaFinding(u, "is nearly full"))
		}
	}
	all := append(full, nearlyFull...)
	if more := len(all) - maxQuotaWarnings; more > 1 {
		all = append(all[:maxQuotaWarnings],
			finding.New(finding.Quota, fmt.Sprintf("%d more prefixes are full or nearly full", more)))
	}
	for _, f := range all {
		s.Warnings, s.warnings = append(s.Warnings, f.Text), append(s.warnings, f)
	}
}

func quotaFinding(u *adminpb.PrefixUsage, state string) finding.Finding {
	q := &metapb.QuotaState{
		SizeBytes: u.GetSizeBytes(), LimitBytes: u.GetQuotaBytes(),
		HistoryBytes: u.GetSizeBytes() - u.GetLiveBytes(),
	}
	f := finding.New(finding.Quota, fmt.Sprintf("the prefix %q %s: it holds %s, and its quota is %s",
		u.GetPrefix(), state, humanize.Bytes(q.SizeBytes), humanize.Bytes(q.LimitBytes)))
	if q.FilledByHistory() {
		f.Advice = fmt.Sprintf(`%q has %s of old versions, which go after a minute once they are in the way, unless "flotilla usage" shows a hold; if it keeps filling, overwrite less often, or raise the quota with "flotilla quota set"`, u.GetPrefix(), humanize.Bytes(q.HistoryBytes))
	}
	return f
}
