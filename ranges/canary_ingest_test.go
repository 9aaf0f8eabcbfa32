//go:build canary

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// Not parallel: the planted bug is a global variable.
func TestPlantedRestoreKeepsThresholdShows(t *testing.T) {
	canary.Plant(canary.RestoreKeepsThreshold)
	defer canary.Plant("")
	if !servesOldPosition(t, true) {
		t.Errorf("%s was not detected", canary.RestoreKeepsThreshold)
	}
}
