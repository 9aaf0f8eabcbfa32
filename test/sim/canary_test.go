//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

func storm(seed uint64) Options { return withStorm(baseOptions(seed)) }

// TestPlantedBugsAreCaught requires random runs to find each bug within a bounded number of seeds.
func TestPlantedBugsAreCaught(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.SkipSync, canary.ResponsePastSync, canary.AppliedApart, canary.RetryTwice,
		canary.StaleReadIndex, canary.NoLatchWait, canary.ForeignTerm,
		canary.TailForgetsFlight, canary.WatchResumesHigh,
		canary.CopyAnswersEarly, canary.ClosesOverLocks,
		canary.BlindRetry, canary.BlindUnmarked,
		// Random runs rarely trigger SkipBoundsRecheck (a read that waits across a split) or
		// NoTombstone (a stale snapshot at the right moment). Directed tests in package ranges
		// cover both.
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, baseOptions, storm) })
	}
}

// Random power cuts rarely fall between the two commits that this bug makes of a split.
func TestPlantedSplitBugIsCaught(t *testing.T) {
	skipIfShort(t, canary.SplitNotAtomic)
	canary.Plant(canary.SplitNotAtomic)
	defer canary.Plant("")
	for seed := uint64(201); seed <= 204; seed++ {
		r := runScenario(t, undisturbed(seed, 3), func(s *Sim) {
			s.net.good()
			powerCutsInSplits(s)
		})
		if r.Err != nil {
			t.Logf("caught by seed %d: %.400s", seed, r.Err)
			return
		}
	}
	t.Error("the bug was not caught")
}

func withGateways(seed uint64) Options {
	o := baseOptions(seed)
	o.Gateways = 3
	return o
}

func TestPlantedBugsInSingleUseIDsAreCaught(t *testing.T) {
	for _, bug := range []canary.Bug{canary.SingleUseForgetsAborts, canary.SingleUseMissesInFlight} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, withGateways) })
	}
}

// withModes includes TTLs, to show that the checker's exception for expired keys hides no bug.
func withModes(seed uint64) Options {
	o := baseOptions(seed)
	o.Modes, o.Expiry = true, true
	return o
}

func TestPlantedBugsInModesAreCaught(t *testing.T) {
	for _, bug := range canary.ModeBugs() {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, withModes) })
	}
}
