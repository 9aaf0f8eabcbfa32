//go:build canary

package sites

import (
	"testing"
	"time"

	"github.com/flotilla-kv/flotilla/internal/canary"
)

// maxPlantedSeeds limits the search for a run in which a bug has an effect. It usually takes a few.
const maxPlantedSeeds = 60

// slowUploads makes the backup lack the primary's last writes when a switch takes it offline.
func (r *run) slowUploads() { r.w.Separate(time.Second, r.primary, r.w.Storage) }

func TestEachCheckerCatchesAPlantedBug(t *testing.T) {
	defer canary.Plant("")
	type steps = []func(*run)
	cases := map[canary.Bug]struct {
		checker checker
		steps   steps
	}{
		canary.SwitchSkipsLastWrites:  {checkWrites, steps{(*run).slowUploads, (*run).plannedSwitch}},
		canary.CopyKeepsLostKeys:      {checkChain, steps{(*run).partition, (*run).plannedSwitch}},
		canary.APIIgnoresCluster:      {checkWatches, steps{(*run).partition}},
		canary.PromotionKeepsSessions: {checkLocks, steps{(*run).partition}},
		canary.AgentStoresDrill:       {checkDrills, steps{(*run).drill}},
		canary.AgentIgnoresPromotion:  {checkModes, steps{(*run).partition}},
		canary.DemotionSeemsTemporary: {checkProgress, steps{(*run).plannedSwitch}},
	}
	for _, bug := range canary.SiteBugs() {
		t.Run(string(bug), func(t *testing.T) {
			canary.Plant(bug)
			c := cases[bug]
			for seed := range uint64(maxPlantedSeeds) {
				if text := play(t, seed, c.steps...).violations[c.checker]; text != "" {
					t.Logf("caught with seed %d: %s", seed, text)
					return
				}
			}
			t.Errorf("the checker of %s missed the bug", c.checker)
		})
	}
}
