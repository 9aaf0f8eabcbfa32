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

// maxPlantedSeeds limits the search for a planted bug by its work, and not by time. No seed fixes the
// order of goroutines, so each catches the bug only with some probability. Even if that were a
// quarter, the test would fail less than once in 10^12 runs. Its comments give the measured rates.
const maxPlantedSeeds = "100"

func TestTheSearchCatchesEachPlantedBug(t *testing.T) {
	needPoints(t)
	for bug, c := range map[canary.Bug]struct{ kinds, points string }{
		canary.GetPassesWrite: {"^guarded put$", "^store/(wal/|journal)"}, // 25 of 40 seeds; 18% per burst
		canary.GetPassesLock:  {"^blind txn$", "^ranges/"},                // 49 of 50; 54%
		canary.StaleRow:       {"^put$", "^ranges/"},                      // 39 of 50; 26%
	} {
		t.Run(string(bug), func(t *testing.T) {
			search := exec.CommandContext(t.Context(), os.Args[0],
				"-test.run=^TestSearch$", "-test.failfast", "-test.cpu=1",
				"-interleave.plain", "-interleave.seeds="+maxPlantedSeeds, "-interleave.bursts=5",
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
