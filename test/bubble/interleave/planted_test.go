package interleave

import (
	"os"
	"os/exec"
	"strings"
	"testing"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// canaryVariable is canary.Environment, which only the canary tag compiles.
const canaryVariable = "FLOTILLA_CANARY"

// No seed fixes the order of goroutines, so each search catches a bug only with some probability.
// The test repeats it until it does, and limits the work and not the time. In the table, each
// comment gives the share of the seeds that caught the bug. Even at a quarter, all of
// maxPlantedSeeds would miss it less than once in 10^12 runs.
const maxPlantedSeeds = "100"

func TestTheSearchCatchesEachPlantedBug(t *testing.T) {
	needPoints(t)
	for bug, c := range map[canary.Bug]struct{ kinds, points string }{
		canary.GetPassesWrite: {"^guarded put$", "^store/(wal/|journal)"},
		canary.GetPassesLock:  {"^blind txn$", "^ranges/"},
		canary.StaleRow:       {"^put$", "^ranges/"},
	} {
		t.Run(string(bug), func(t *testing.T) {
			search := exec.CommandContext(t.Context(), os.Args[0], "-test.run=^TestSearch$", "-test.failfast",
				"-test.cpu=1", "-interleave.plain", "-interleave.seeds="+maxPlantedSeeds, "-interleave.bursts=5",
				"-interleave.kinds="+c.kinds, "-interleave.points="+c.points)
			search.Env = append(os.Environ(), canaryVariable+"="+string(bug))
			out, err := search.CombinedOutput()
			if _, found, ok := strings.Cut(string(out), violationPrefix); ok {
				t.Log(strings.SplitN(found, "\n", 2)[0])
			} else {
				t.Errorf("the search missed the bug (%v):\n%s", err, out)
			}
		})
	}
}
