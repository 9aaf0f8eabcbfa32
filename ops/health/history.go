package health

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// HeldHistory is something that holds back garbage collection.
type HeldHistory struct {
	Backup     string  `json:"backup,omitempty"` // its target; empty for a scan
	AgeSeconds float64 `json:"age_seconds"`      // of the oldest version that it needs
	// The ranges that it holds, in key order. Both are 0 if it holds all.
	FirstRange uint64 `json:"first_range,omitempty"`
	LastRange  uint64 `json:"last_range,omitempty"`
}

// addHeldHistory lists long scans, and backups that are behind, the oldest first.
func (s *Report) addHeldHistory(reply *adminpb.StatusReply) {
	for _, h := range reply.GetHeldHistory() {
		s.HeldHistory = append(s.HeldHistory, HeldHistory{
			AgeSeconds: float64(h.GetAgeMillis()) / 1000,
			FirstRange: h.GetFirstRange(), LastRange: h.GetLastRange(),
		})
	}
	for _, b := range reply.GetBackups() {
		if b.GetHeld() && b.GetBehind() {
			s.HeldHistory = append(s.HeldHistory, HeldHistory{
				Backup:     meta.BackupTarget(b.GetRecord()),
				AgeSeconds: float64(b.GetLagMillis()) / 1000,
			})
		}
	}
	slices.SortStableFunc(s.HeldHistory, func(a, b HeldHistory) int {
		return cmp.Compare(b.AgeSeconds, a.AgeSeconds)
	})
}

// Summary describes the hold in one line.
func (h HeldHistory) Summary() string {
	who, where := "a scan", "all ranges"
	if h.Backup != "" {
		who = "the backup to " + h.Backup
	}
	if h.FirstRange != h.LastRange {
		where = fmt.Sprintf("the ranges from r%d to r%d", h.FirstRange, h.LastRange)
	} else if h.FirstRange != 0 {
		where = fmt.Sprintf("r%d", h.FirstRange)
	}
	return fmt.Sprintf("%s holds the last %s of old versions in %s", who, humanize.Seconds(h.AgeSeconds), where)
}
