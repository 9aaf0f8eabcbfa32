//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/ids"
)

// TestPlantedLeaseBugsAreCaughtByChance plants the lease rule violations that random runs find
// within a bounded number of seeds. The others have scenario tests, which catch them
// deterministically:
//
//   - TestPlantedLeaseBugsAreCaughtByScenarios, below;
//   - package multiraft: LeaseRefusesByLead, LeaseReleaseUnnamed, LeaseBeforeOwnTerm,
//     ReleasePassesCeiling (also LeaseCountsNodes, LeaseExpiryCached, LeaseKeptInTransfer,
//     LeaseResumes, LeaseHoldsForced, LeaseDigestUnread);
//   - package nodelease: LeaseLivesUnordered, LeaseThroughFreeze, LeaseNoBootWait,
//     LeaseEpochsRepeat, LeaseOutlastsWait, LeaseDigestUnread, LeaseBoundLate,
//     LeaseEndsBelowCeiling, ClockNotStopped, StopForgetsCeilings, CeilingFromHybrid (also
//     LeaseRevives, LeaseFromReceipt, LeaseNoMargin, LeaseNoCeiling);
//   - package rpc: StampsIgnored and StampRefusedStepped, for datagrams;
//   - package ranges: ReadIndexLate (also LeaseBeforeOwnTerm, ReadClockStays, ReadSkipsLatches,
//     WriteBelowClock, StaleRow).
func TestPlantedLeaseBugsAreCaughtByChance(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.LeaseCountsNodes, canary.LeaseExpiryCached, canary.LeaseRevives,
		canary.LeaseFromReceipt, canary.LeaseNoMargin, canary.LeaseKeptInTransfer,
		canary.StampsIgnored, canary.WriteBelowClock, canary.ReadSkipsLatches, canary.StaleRow,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, storm) })
	}
}

// TestPlantedLeaseBugsAreCaughtByScenarios plants each violation and runs the scenario that exposes
// it.
func TestPlantedLeaseBugsAreCaughtByScenarios(t *testing.T) {
	for _, c := range []struct {
		bug      canary.Bug
		scenario func(s *Sim, n *node, id ids.RangeID)
	}{
		{canary.StampsIgnored, transferToASlowClock},
		{canary.StampRefusedStepped, stampIsRefused},
		{canary.LeaseNoCeiling, slowSupporters},
		{canary.ReadClockStays, readInTheFuture},
		{canary.LeaseResumes, abortedTransfer},
		{canary.LeaseKeptInTransfer, transferOutOfReach},
		{canary.LeaseHoldsForced, transferOutOfReach},
	} {
		t.Run(string(c.bug), func(t *testing.T) {
			skipIfShort(t, c.bug)
			if err := runIdleScenario(t, 301, c.scenario); err != nil {
				t.Fatalf("the scenario fails without the bug: %v", err)
			}
			canary.Plant(c.bug)
			defer canary.Plant("")
			for seed := uint64(301); seed <= 305; seed++ {
				err := runIdleScenario(t, seed, c.scenario)
				if err == nil {
					t.Errorf("seed %d: %s was not caught", seed, c.bug)
				} else if seed == 301 {
					t.Logf("%.300s", err.Error())
				}
			}
		})
	}
}
