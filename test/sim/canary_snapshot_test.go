//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// Scenes rarely trigger the other bugs of snapshots, which need directed tests.
func TestPlantedBugsInSnapshotsAreCaught(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.GetPassesWrite, canary.GetPassesLock,
		canary.QuietIgnoresLocks, canary.QuietIgnoresVersions, canary.SnapshotUnchecked,
		canary.ViewSkipsClocks,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, scenesOf) })
	}
}

func TestPlantedBugsInHoldsAreCaught(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.HoldIgnoresAge, canary.HoldBlocksNothing, canary.LockWaitsForHold,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, calmPuts, calmTxns) })
	}
}
