//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
	"github.com/flotilla-kv/flotilla/internal/invariant"
)

func withQueues(seed uint64) Options {
	o := baseOptions(seed)
	o.Queues, o.Pieces = true, 512
	return o
}

// The assertion in each skip would catch a stale gap before the workload's checker could.
func TestPlantedBugsInScansAreCaught(t *testing.T) {
	defer func(enabled bool) { invariant.Enabled = enabled }(invariant.Enabled)
	invariant.Enabled = false
	for _, bug := range []canary.Bug{
		canary.GapOutlivesWrite, canary.GapServesOlderRead, canary.ScanMissesUnapplied,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, withQueues) })
	}
}

func TestPlantedBugsInSpansAreCaught(t *testing.T) {
	spans := func(seed uint64) Options { return withSpans(baseOptions(seed)) }
	for _, bug := range []canary.Bug{
		canary.ReadAheadSkips, canary.ReadAheadRepeats, canary.DeletionLeavesHoles,
	} {
		t.Run(string(bug), func(t *testing.T) { catch(t, bug, spans) })
	}
}
