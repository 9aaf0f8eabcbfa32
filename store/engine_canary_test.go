//go:build canary

package store

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// Not parallel: the planted bug is a global variable.
func TestPlantedFilterBugsShow(t *testing.T) {
	defer canary.Plant("")
	for _, bug := range []canary.Bug{canary.FilterCleansEarly, canary.FilterIgnoresSpans} {
		canary.Plant(bug)
		if firstMissedWrite(t, -1) == "" {
			t.Errorf("%s was not detected", bug)
		}
	}
	canary.Plant(canary.FilterAheadOfIterator)
	if !trustsLaterFlush(t) {
		t.Errorf("%s was not detected", canary.FilterAheadOfIterator)
	}
}
