package sim

import (
	"fmt"
	"testing"
)

func scenesOf(seed uint64) Options { return focused(seed, FocusScenes, false) }
func calmPuts(seed uint64) Options { return focused(seed, FocusPuts, true) }
func calmTxns(seed uint64) Options { return focused(seed, FocusTxns, true) }
func busyTxns(seed uint64) Options { return focused(seed, FocusTxns, false) }

// These runs must pass when no bug is planted, and must use every way to read.
func TestReadsOfSeveralKeys(t *testing.T) {
	for i, options := range []func(uint64) Options{scenesOf, calmPuts, calmTxns, busyTxns} {
		total := map[string]int{}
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
		for _, name := range sometimesInReads {
			if total[name] == 0 && len(total) > 0 { // -run may have selected no seed
				t.Errorf("%s never happened in variant %d", name, i)
			}
		}
	}
}
