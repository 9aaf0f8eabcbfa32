//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

func TestPlantedBugsInAdditionsAreCaught(t *testing.T) {
	for _, bug := range []canary.Bug{
		canary.AddsOutOfOrder, canary.AddsOverflow, canary.AddsForgetIDs, canary.AddsQueueUnsearched,
		canary.GetSkipsDrain,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, busyCounters, scenesWithCounters) })
	}
}
