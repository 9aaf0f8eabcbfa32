package sim

import (
	"fmt"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/invariant"
)

// recordedSeeds counts the planted bugs that were tried, and those whose recorded run missed them.
var recordedSeeds struct{ tried, stale int }

func TestMain(m *testing.M) {
	invariant.Enabled = true
	m.Run()
	if recordedSeeds.tried > 0 {
		fmt.Printf("canary: %d of %d recorded seeds were stale or missing (-sim.canary-record saves new ones)\n",
			recordedSeeds.stale, recordedSeeds.tried)
	}
}
