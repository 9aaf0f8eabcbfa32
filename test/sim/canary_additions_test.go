//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// AddsQueueUnsearched needs a request that is repeated while one lock outlasts another's commit
// record. Random runs rarely have that, and a scenario test in package ranges covers it.
func TestPlantedBugsInAdditionsAreCaught(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.AddsOutOfOrder, canary.AddsOverflow, canary.AddsForgetIDs, canary.AddsTwice,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, busyCounters, scenesWithCounters) })
	}
	t.Run(string(canary.GetSkipsDrain), func(t *testing.T) { catch(t, canary.GetSkipsDrain, skewedCounters) })
}
