package health

import (
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// maxQuotaWarnings limits the prefixes that a report names.
const maxQuotaWarnings = 5

// addQuotas adds only warnings, because a full prefix does not harm the rest of the cluster.
func (s *Report) addQuotas(reply *adminpb.StatusReply) {
	var full, nearlyFull []string
	for _, u := range reply.GetNearlyFull() {
		size, quota := u.GetSizeBytes(), u.GetQuotaBytes()
		holds := fmt.Sprintf("holds %s, and its quota is %s", humanize.Bytes(size), humanize.Bytes(quota))
		if meta.IsFull(size, quota) {
			full = append(full, fmt.Sprintf("the prefix %q refuses new data: it %s", u.GetPrefix(), holds))
		} else {
			nearlyFull = append(nearlyFull, fmt.Sprintf("the prefix %q is nearly full: it %s", u.GetPrefix(), holds))
		}
	}
	all := append(full, nearlyFull...)
	if more := len(all) - maxQuotaWarnings; more > 1 {
		all = append(all[:maxQuotaWarnings], fmt.Sprintf("%d more prefixes are full or nearly full", more))
	}
	for _, text := range all {
		s.addWarning(finding.Quota, text, false)
	}
}
