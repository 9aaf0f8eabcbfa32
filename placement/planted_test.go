//go:build canary

package placement

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// Not parallel, because the planted bug is global.
func TestPlantedBugsInConfirmationsShow(t *testing.T) {
	defer canary.Plant("")
	for bug, check := range map[canary.Bug]func(*testing.T) error{
		canary.DriverTrustsOneMark:       checkOneStaleMark,
		canary.RestartKeepsConfirmations: checkRestartWithoutMarks,
	} {
		t.Run(string(bug), func(t *testing.T) {
			if canary.Plant(bug); check(t) == nil {
				t.Error("the planted bug was not detected")
			}
		})
	}
}
