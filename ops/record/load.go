package record

import (
	"encoding/json"

	"github.com/flotilla-kv/flotilla/internal/hlc"
	"github.com/flotilla-kv/flotilla/placement/meta"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// Load is the part of a Restore.State, in JSON, that says which keys are only partly written.
type Load struct {
	// Destination is the internal prefix of those keys.
	Destination []byte `json:"destination"`
	// Began is below all writes to them. It is 0 if it is unknown, and NotLoading before the first
	// write and after the last.
	Began hlc.Timestamp `json:"began,omitempty"`
	// ClosedAt is below the moment at which a restore closed the keys. It is above Began if that
	// restore has taken over from a load that left them open.
	ClosedAt hlc.Timestamp `json:"closed_at,omitempty"`
}

// NotLoading is the Load.Began of a marker whose keys are whole.
const NotLoading = hlc.MaxTimestamp

// DecodeMarkers returns the markers in a version of the row at meta.BackupsKey.
func DecodeMarkers(value []byte) (markers []Restore, _ error) {
	all, err := meta.DecodeRecords(value)
	for _, r := range all.GetRestores() {
		markers = append(markers, decodeRestore(&adminpb.RestoreStatus{Record: r}))
	}
	return markers, err
}

// PartialLoad returns the load of a bulk import, or of a restore of only some keys. A state that
// cannot be decoded stands for all keys.
func (r *Restore) PartialLoad() (l Load, ok bool) {
	if json.Unmarshal(r.State, &l) != nil {
		l = Load{}
	}
	return l, r.isPartialLoad() && l.Began != NotLoading
}
