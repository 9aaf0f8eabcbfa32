package health

import (
	"time"

	"github.com/flotilla-kv/flotilla/internal/finding"
	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// DrillWarning describes a standby that a drill has opened.
const DrillWarning = "a drill has opened this standby, so it does not follow or protect the primary"

// Mode is the cluster's mode, and its JSON form.
type Mode struct {
	Mode   string    `json:"mode"`
	Reason string    `json:"reason,omitempty"`
	SetBy  string    `json:"set_by,omitempty"`
	SetAt  time.Time `json:"set_at,omitzero"`
	// Finished is set once all ranges have the mode, which they do from Version on.
	Finished bool     `json:"finished"`
	Version  uint64   `json:"version,omitempty,string"`
	Demoted  bool     `json:"demoted,omitempty"`
	Drill    bool     `json:"drill,omitempty"`
	Standby  *Standby `json:"standby,omitempty"`
	Summary  string   `json:"summary"`
}

// Standby is the progress of a standby cluster.
type Standby struct {
	Backup string `json:"backup"`
	// Version is the primary's last version that it has, or 0 during the first copy.
	Version    uint64  `json:"version,string"`
	LagSeconds float64 `json:"lag_seconds"`
	Process    string  `json:"process,omitempty"` // that is following the backup, if any
	Error      string  `json:"error,omitempty"`
}

// DescribeMode converts the driver's status, which may be nil.
func DescribeMode(status *adminpb.ModeStatus) *Mode {
	r := status.GetRecord()
	m := &Mode{
		Mode: r.GetWanted().GetMode().Name(), Reason: r.GetWanted().GetReason(),
		SetBy: r.GetSetBy(), Finished: !r.Unfinished(), Version: r.GetVersion(),
		Demoted: r.GetDemoted(), Drill: r.InDrill(), Summary: r.GetWanted().Summary(),
	}
	if r.GetSetMillis() != 0 {
		m.SetAt = time.UnixMilli(r.GetSetMillis()).UTC()
	}
	if !m.Finished {
		m.Summary = "becoming " + m.Summary
	}
	if s := r.GetStandby(); s != nil {
		m.Standby = &Standby{
			Backup: s.GetLocation(), Version: s.GetApplied(), Error: s.GetError(),
			LagSeconds: float64(status.GetLagMillis()) / 1000,
		}
		if !meta.OwnerGone(r.GetHeader(), status.GetSilentMillis()) {
			m.Standby.Process = r.GetHeader().GetOwner()
		}
		m.Summary = m.Standby.summary()
	}
	return m
}

func (s *Standby) summary() string {
	text := "an offline standby of " + s.Backup + ", "
	if s.Version == 0 {
		text += "without a complete copy"
	} else {
		text += humanize.Seconds(s.LagSeconds) + " behind"
	}
	if s.Process == "" {
		text += "; flotilla standby run is not running"
	}
	if s.Error != "" {
		text += "; last error: " + s.Error
	}
	return text
}

// addMode adds only warnings: scripts wait for the health check to pass after any promotion, before
// they use the cluster or start its backup.
func (s *Report) addMode(reply *adminpb.StatusReply) {
	status := reply.GetMode()
	if status.GetRecord().InDrill() {
		s.addWarning(finding.Drill, DrillWarning, false)
	}
	if meta.PromotedWithoutBackup(reply) {
		s.addWarning(finding.NoBackup, "the cluster has been promoted and has no backup, so its data is unprotected", false)
	}
	if status.GetRecord().Restricted() {
		s.Mode = DescribeMode(status)
		s.addWarning(finding.Mode, "the cluster is "+s.Mode.Summary, false)
	}
}
