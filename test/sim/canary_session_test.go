//go:build canary

package sim

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// manySessions returns a run with many sessions, frequent leader changes and little other load.
func manySessions(seed uint64) Options {
	o := baseOptions(seed)
	o.Clients, o.Think, o.Txns.Clients = 1, time.Second, 0
	o.Sessions, o.FaultInterval, o.MaxSplits = 12, 500*time.Millisecond, 4
	return o
}

// TestPlantedSessionBugsAreCaught requires random runs to find each session bug within a bounded
// number of seeds.
func TestPlantedSessionBugsAreCaught(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.SessionReadEarly, canary.SessionNotesKept, canary.SessionUnclaimed,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, manySessions) })
	}
}
