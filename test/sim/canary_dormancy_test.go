//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

func withLimits(seed uint64) Options {
	o := baseOptions(seed)
	o.Expiry = true
	return withDormancy(o)
}

// Directed tests in packages ranges and placement catch the other bugs of canary.DormancyBugs.
func TestPlantedDormancyBugsAreCaught(t *testing.T) {
	if !testing.Short() { // the first seed must not fail for another reason
		if err := runSeed(t, withLimits(1)).Err; err != nil {
			t.Fatal(err)
		}
	}
	for _, bug := range []canary.Bug{
		canary.FollowerUnloadsBound, canary.SleepsWithLock, canary.MarkSurvivesLoad,
		canary.CandidateIgnoresMark, canary.DueTimeLost, canary.DormantReadAsksNobody,
		canary.WatchMissesWake,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, withLimits) })
	}
}
