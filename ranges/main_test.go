package ranges

import (
	"flag"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/invariant"
)

// instrumented reports whether the build has Pebble's checks, which allocate. It is set before
// TestMain runs.
var instrumented = invariant.Enabled

func TestMain(m *testing.M) {
	if flag.Parse(); flag.Lookup("test.bench").Value.String() == "" {
		invariant.Enabled = true
	}
	m.Run()
}
