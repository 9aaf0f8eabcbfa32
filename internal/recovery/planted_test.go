//go:build canary

package recovery

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// Not parallel: the planted bug is a global variable.
func TestPlantedStaleChoiceShows(t *testing.T) {
	canary.Plant(canary.RecoveryPicksStale)
	defer canary.Plant("")
	if chosenNode(t, position{5, 7, 2}, position{5, 8, 2}) == 2 {
		t.Errorf("%s was not detected", canary.RecoveryPicksStale)
	}
}
