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

// Unfinished reports whether some ranges may lack the wanted mode.
func (r *ModeRecord) Unfinished() bool { return r.GetWanted() != nil && r.GetVersion() == 0 }

// Restricted reports whether any range may refuse writes.
func (r *ModeRecord) Restricted() bool {
	return r.Unfinished() || r.GetWanted().GetMode() != Mode_MODE_READ_WRITE
}
