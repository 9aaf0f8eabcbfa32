package sim

import (
	"fmt"
	"testing"
)

func scenesWithCounters(seed uint64) Options { return withAdditions(seed, FocusScenes, false) }
func calmCounters(seed uint64) Options       { return withAdditions(seed, FocusTxns, true) }
func busyCounters(seed uint64) Options       { return withAdditions(seed, FocusTxns, false) }
func skewedCounters(seed uint64) Options     { return withSkew(scenesWithCounters(seed)) }

// These runs must pass when no bug is planted. The flag -sim.additions runs more of them.
func TestAdditionsAcrossRanges(t *testing.T) {
	total := map[string]int{}
	for i, options := range []func(uint64) Options{skewedCounters, calmCounters, busyCounters} {
		for _, seed := range scenarioSeeds(1, 10) {
			t.Run(fmt.Sprint(i, "/", seed), func(t *testing.T) {
				r := runSeed(t, options(seed))
				if r.Err != nil {
					t.Fatal(r.Err)
				}
				for name, n := range r.Counters {
					total[name] += n
				}
			})
		}
	}
	for _, name := range []string{"additions_with_overlapping_locks", "additions_out_of_lock_order"} {
		if total[name] == 0 && len(total) > 0 { // -run may have selected no seed
			t.Errorf("%s never happened", name)
		}
	}
}
