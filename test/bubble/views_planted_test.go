//go:build canary

package bubble_test

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/test/bubble"
)

func TestEachPlantedBugMakesAViewMissAWrite(t *testing.T) {
	defer canary.Plant("")
	scenarios := map[canary.Bug]func(*testing.T, *bubble.World) *views{
		canary.ViewSkipsClocks:     distantMajority,
		canary.ViewSparesTwoNodes:  distantMajority,
		canary.ViewJoinsRound:      distantMajority,
		canary.ViewTrustsUncovered: cutOffMajority,
	}
	for _, bug := range canary.ViewBugs() {
		t.Run(string(bug), func(t *testing.T) {
			canary.Plant(bug)
			if missed := runViews(t, scenarios[bug]); missed == nil {
				t.Error("no view missed a write")
			}
		})
	}
}
