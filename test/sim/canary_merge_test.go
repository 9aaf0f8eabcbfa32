//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// merging returns a storm in which half of the faults are a split followed by a merge. The
// cluster is so small that all ranges are on the same nodes.
func merging(seed uint64) Options {
	o := withStorm(baseOptions(seed))
	o.Nodes = 3 + int(seed%2)
	o.Placement = PlacementOptions{
		Replicas: 3, DeadAfter: o.Placement.DeadAfter, LoadSplitOps: -1, Merges: 0.5, FreezeFaults: 0.3,
		RequestInterval: o.Placement.RequestInterval,
	}
	return o
}

// TestPlantedMergeBugsAreCaughtByChance plants the merge bugs that random runs find within a
// bounded number of seeds. SubsumeApart needs a power cut between two writes of a subsuming
// snapshot, and SealForgetsCommit needs one between a barrier entry and the next memtable flush, so
// both are omitted. Directed tests in package ranges catch all merge bugs deterministically.
func TestPlantedMergeBugsAreCaughtByChance(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.MergeUnsealed, canary.FrozenServes, canary.GoneObeyed, canary.ThawUnasked,
		canary.MergeKeepsFloor,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, merging) })
	}
}
