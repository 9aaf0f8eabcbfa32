//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// AddsQueueUnsearched needs a request that is repeated while one lock outlasts another's commit
// record, and GetSkipsDrain three overlapping commits under clock skew. Random runs rarely have
// those, so scenario tests in package ranges cover them.
func TestPlantedBugsInAdditionsAreCaught(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.AddsOutOfOrder, canary.AddsOverflow, canary.AddsForgetIDs, canary.AddsTwice,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, busyCounters, scenesWithCounters) })
	}
}
