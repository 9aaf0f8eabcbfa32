package health

import (
	"fmt"

	"github.com/flotilla-kv/flotilla/internal/humanize"
	"github.com/flotilla-kv/flotilla/proto/adminpb"
)

// Movement estimates the progress of a catch-up, a repair or rebalancing.
type Movement struct {
	Kind      string   `json:"kind"`
	Nodes     []uint64 `json:"nodes,omitempty"` // that are catching up
	BytesLeft uint64   `json:"bytes_left"`
	// These are 0 until BytesLeft falls.
	BytesPerSecond uint64  `json:"bytes_per_second"`
	SecondsLeft    float64 `json:"seconds_left,omitempty"`
}

func (s *Report) addMovements(r *adminpb.StatusReply) {
	for _, m := range r.GetMovements() {
		movement := Movement{
			Kind: m.GetKind(), Nodes: m.GetNodes(), BytesLeft: m.GetBytesLeft(),
			BytesPerSecond: m.GetBytesPerSecond(),
		}
		if movement.BytesPerSecond > 0 {
			movement.SecondsLeft = float64(movement.BytesLeft) / float64(movement.BytesPerSecond)
		}
		s.Movements, s.Notes = append(s.Movements, movement), append(s.Notes, movement.String())
	}
}

// String describes the movement in one line.
func (m Movement) String() string {
	what, pace, effect := m.Kind, "no progress measured yet", ""
	if len(m.Nodes) > 0 {
		what += " of " + humanize.Nodes(m.Nodes, ", ")
		effect = "; replicas that are behind do not count toward the failures tolerated"
	}
	if m.BytesPerSecond > 0 {
		pace = fmt.Sprintf("%s/s, about %s to go", humanize.Bytes(int64(m.BytesPerSecond)),
			humanize.Duration(max(m.SecondsLeft, 1)))
	}
	return fmt.Sprintf("%s: %s left, %s%s", what, humanize.Bytes(int64(m.BytesLeft)), pace, effect)
}
