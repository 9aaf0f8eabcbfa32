package metapb

import "strings"

// Name returns the mode as users spell it, such as "read-only".
func (m Mode) Name() string {
	return strings.ReplaceAll(strings.ToLower(strings.TrimPrefix(m.String(), "MODE_")), "_", "-")
}

// Summary returns the mode's name and its reason.
func (m *RangeMode) Summary() string {
	if m.GetReason() == "" {
		return m.GetMode().Name()
	}
	return m.GetMode().Name() + " (" + m.GetReason() + ")"
}

// InDrill reports whether a drill has opened the cluster, so that its writes will be discarded.
func (r *ModeRecord) InDrill() bool {
	return r.GetPromoted().GetDrill() && r.GetStandby() == nil && !r.GetDemoted()
}

// Unfinished reports whether some ranges may lack the wanted mode.
func (r *ModeRecord) Unfinished() bool { return r.GetWanted() != nil && r.GetVersion() == 0 }

// Restricted reports whether any range may refuse writes.
func (r *ModeRecord) Restricted() bool {
	return r.Unfinished() || r.GetWanted().GetMode() != Mode_MODE_READ_WRITE
}

// The reasons for which a cluster is offline while another one serves its clients. They are stored,
// and are all that a range knows of this, so they must never be reworded.
const (
	ReasonDemoted = "its standby has taken over"
	ReasonStandby = "it is a standby"
)

// ReasonRecovering is the reason for which a recovery keeps ranges offline. It is stored too.
const ReasonRecovering = "flotilla recover has not finished writing back the backup"

// Recovering reports whether a recovery has set the mode, and must end it.
func (m *RangeMode) Recovering() bool {
	return m.GetMode() == Mode_MODE_OFFLINE && m.Reason == ReasonRecovering
}

// Demoted reports whether another cluster is the primary, so that clients should not wait.
func (m *RangeMode) Demoted() bool {
	return m.GetMode() == Mode_MODE_OFFLINE &&
		(m.Reason == ReasonDemoted || m.Reason == ReasonStandby)
}
