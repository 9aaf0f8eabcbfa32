//go:build canary

package sim

import (
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// A get that wrongly skips the memtables misses an acknowledged write. Package store tests the
// filter's other planted bugs.
func TestPlantedFilterBugIsCaught(t *testing.T) {
	catch(t, canary.FilterCleansEarly, baseOptions, storm)
}
