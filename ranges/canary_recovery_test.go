//go:build canary

package ranges

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/proto/kv"
)

// Not parallel: the planted bug is a global variable.
func TestPlantedRecoveryBugShows(t *testing.T) {
	canary.Plant(canary.RecoveryKeepsThreshold)
	defer canary.Plant("")
	if resumeAfterFork(t, (*node).rebuildWhole) == kv.CodeBelowThreshold {
		t.Errorf("%s was not detected", canary.RecoveryKeepsThreshold)
	}
}
