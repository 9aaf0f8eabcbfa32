package placement

import (
	"cmp"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// mode returns the status of the cluster's mode, or nil if it has never been changed.
func (d *Driver) mode() *adminpb.ModeStatus {
	r := d.records.all.GetMode()
	if r == nil {
		return nil
	}
	s := &adminpb.ModeStatus{Record: r, SilentMillis: d.age(r.GetHeader().GetRenewedMillis())}
	if standby := r.GetStandby(); standby != nil {
		s.LagMillis = d.age(cmp.Or(hlc.Timestamp(standby.GetApplied()).Wall(), r.GetSetMillis()))
	}
	return s
}

func modeProblems(s *adminpb.ModeStatus) []finding.Entry {
	r := s.GetRecord()
	switch name := r.GetWanted().GetMode().Name(); {
	case r.GetStandby() != nil:
		if text := meta.StandbyProblem(s); text != "" {
			return []finding.Entry{problem(finding.Standby, 0, "the standby of %s %s",
				r.GetStandby().GetLocation(), text)}
		}
	case r.GetWanted().Recovering():
		return []finding.Entry{problem(finding.ModeUnfinished, 0, "a recovery holds the cluster offline: if flotilla recover is not running, run it again")}
	case r.GetBeforeRestore() != nil:
		return []finding.Entry{problem(finding.ModeUnfinished, 0, "a restore holds the cluster offline: if it is not running, run it again")}
	case r.Unfinished():
		return []finding.Entry{problem(finding.ModeUnfinished, 0, "not all ranges are %s yet: finish the change with flotilla mode %[1]s", name)}
	case r.GetDemoted() && r.GetSeenPromotion() <= r.GetVoidPromotion():
		// The standby fails its own check from the moment at which it commits to the promotion.
		return []finding.Entry{problem(finding.ModeUnfinished, 0, "a switch has taken the cluster offline, but its standby has not reported taking over, so both sites may be offline: if flotilla standby promote is not running, run it again, and check that this cluster's backup agent runs")}
	}
	return nil
}
