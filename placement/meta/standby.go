package meta

import (
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// StandbyProblem completes "the standby ..." with why it cannot be relied on, or returns "".
func StandbyProblem(s *adminpb.ModeStatus) string {
	standby, header := s.GetRecord().GetStandby(), s.GetRecord().GetHeader()
	cause := "its process " + header.GetOwner() + " is running"
	if OwnerGone(header, s.GetSilentMillis()) {
		cause = "flotilla standby run is not running"
	}
	if standby.GetError() != "" {
		cause += ", and its last error was: " + standby.GetError()
	}
	switch {
	case standby.GetCommitted():
		return "is being promoted: if flotilla standby promote is not running, run it again"
	case standby.GetStopped():
		return "has stopped: " + standby.GetError()
	case standby.GetApplied() == 0:
		return "has not finished its first copy, and cannot be promoted: " + cause
	case s.GetLagMillis() > DefaultMaxLag.Milliseconds():
		return "is " + humanize.Seconds(float64(s.GetLagMillis())/1000) + " behind: " + cause
	}
	return ""
}

// PromotedWithoutBackup reports whether the cluster has taken over from a primary or kept a drill,
// and no agent has begun to back it up.
func PromotedWithoutBackup(s *adminpb.StatusReply) bool {
	r := s.GetMode().GetRecord()
	return r.GetPromoted() != nil && r.GetStandby() == nil && !r.GetDemoted() &&
		!r.InDrill() && len(s.GetBackups()) == 0
}
